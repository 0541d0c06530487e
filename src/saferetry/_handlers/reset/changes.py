"""Tells which of the objects that were copied before the first attempt have changed since.

A rerun needs a copy only of those. Any other must stay itself, because it may be a constant or a
sentinel that the handler compares by identity.

An object has changed if it holds other members than before, or if one of its members has changed.
Members are compared by identity, so the `__eq__` of a user's class has no say. An object whose
state cannot be read counts as changed. So does one that has filled a cache, which may rest on what
the attempt has read or written, and so does a proxy, which need not show its target's state.
"""

import threading
from collections import defaultdict
from collections.abc import Container, Iterable, Mapping
from enum import Enum
from pathlib import PurePath
from types import FunctionType
from typing import Any
from uuid import UUID

from bson import ObjectId
from pymongo.common import BaseObject

from saferetry._base.clock import DATE_TYPES
from saferetry._base.objects import (
    CONTAINERS,
    are_same,
    content_of,
    dict_of,
    pairs_of,
    slots_of,
)
from saferetry._values.models import is_mere_model_class
from saferetry._values.protobuf import is_protobuf
from saferetry._values.serialization import SCALAR_TYPES

_IMMUTABLE = frozenset({*DATE_TYPES, ObjectId, UUID})
_NEVER_COPIED = (type, FunctionType, Enum)
# A class's own rules for copying replace these, and lose nothing by it: locks, and the driver's
# clients, databases and collections.
_WITHOUT_DATA = (type(threading.Lock()), type(threading.RLock()), BaseObject)


# What an object holds itself, without what its members hold: its shape, which is its class, its
# assigned slots and its attributes' names, and then its members. Those are its attributes, its
# slots, and its items or what a built-in class keeps. Plain tuples spare the garbage collector.
_State = tuple[tuple[object, ...], tuple[object, ...]]


class ChangeWatch:
    """The states of originals at the time when they were copied.

    Args:
        copies: the copy of each object, by its `id`. It may still grow.
    """

    def __init__(self, copies: Mapping[int, object]) -> None:
        self._copies = copies
        # All of these are by `id`. The state is None if changes cannot be seen.
        self._owners: dict[int, object] = {}
        self._states: dict[int, _State | None] = {}
        self._holdings: list[tuple[int, int]] = []  # a member, and an object that holds it

    def add(self, copied: object, parts: Iterable[object]) -> None:
        """Watch an object that has just been copied, and all that was copied with it.

        Args:
            copied: the original.
            parts: the originals that were copied with it, including those behind a proxy.
        """
        copies = self._copies
        pending = [copied]
        while pending:
            owner = pending.pop()
            address = id(owner)
            if address in self._owners:
                continue
            state = _state_of(owner)
            if type(copies.get(address, owner)) is not type(owner):
                # The copy of a proxy is that of its target, which may hold constants.
                pending.extend(parts)
                state, parts = None, ()
            for member in self._unshared_members(owner, state[1]) if state else ():
                # A class's own rules may have copied it in some way of their own, or dropped it.
                if id(member) in copies or type(member) in CONTAINERS:
                    self._holdings.append((id(member), address))
                    pending.append(member)
                elif not issubclass(type(member), _WITHOUT_DATA):
                    state = None
            self._owners[address] = owner
            self._states[address] = state

    def reuse_unchanged(self, reset_in_place: Container[int]) -> dict[int, object]:
        """Return the unchanged objects by `id`.

        Args:
            reset_in_place: the `id` of each object whose changes are undone in another way.
        """
        holders = defaultdict(list)
        for member, holder in self._holdings:
            holders[member].append(holder)
        unchanged = dict(self._owners)
        pending = [key for key, owner in unchanged.items() if _differs(owner, self._states[key])]
        while pending:
            address = pending.pop()
            if unchanged.pop(address, None) is not None and address not in reset_in_place:
                pending.extend(holders.get(address, ()))
        return unchanged

    def _unshared_members(self, owner: object, all_members: Iterable[object]) -> list[object]:
        """Return the members that an object's copy does not share with it."""
        copies = self._copies
        members = []
        are_all_copied = True
        for member in all_members:
            kind = type(member)
            if kind in SCALAR_TYPES or issubclass(kind, _NEVER_COPIED):
                continue
            if id(member) not in copies:
                are_all_copied = False
            elif copies[id(member)] is member:
                continue
            members.append(member)
        if are_all_copied or id(owner) not in copies:
            return members
        of_copy = _state_of(copies[id(owner)])
        shared = set(map(id, of_copy[1] if of_copy else ()))
        return [each for each in members if id(each) not in shared]


def _state_of(owner: Any) -> _State | None:
    kind: Any = type(owner)
    try:
        if kind is list or kind is set:
            return (), tuple(owner)
        if kind in CONTAINERS:
            return (), tuple(content_of(owner))
        if kind in _IMMUTABLE or issubclass(kind, PurePath):  # a path fills caches
            return (), ()
        is_mere_model = is_mere_model_class(kind)
        # The implementation in Python also holds listeners and caches.
        if not is_mere_model and is_protobuf(owner):
            message: Any = owner
            return (kind,), (message.SerializePartialToString(deterministic=True),)
        slots, attributes = slots_of(owner), dict_of(owner)
        attributes = attributes.copy() if type(attributes) is dict else dict(pairs_of(attributes))
        content = () if is_mere_model else content_of(owner)
        return (kind, *slots, *attributes), (*attributes.values(), *slots.values(), *content)
    except Exception:  # noqa: BLE001 - a built-in class hides it, or another thread is changing it
        return None


def _differs(owner: object, before: _State | None) -> bool:
    now = _state_of(owner)
    if before is None or now is None:
        return True
    old, new = ((*shape, *members) for shape, members in (before, now))
    return not are_same(old, new, by_value=(str, bytes, int))
