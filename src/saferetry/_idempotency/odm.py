"""Rolls back mongoengine, Beanie and ODMantic documents with the transaction that saved them.

Such an object remembers its `id` and which of its changes are saved. If it kept that after a
rollback, its next `save()` would omit an update or refer to a document that does not exist.
`odm_saves` covers the documents that the search here does not find.
"""

from __future__ import annotations

import dataclasses
import operator
import sys
from collections import OrderedDict, deque
from collections.abc import Callable, Iterable
from decimal import Decimal
from enum import Enum
from functools import partial
from types import FunctionType, ModuleType
from typing import Any
from uuid import UUID

from bson import ObjectId

from saferetry._base.clock import DATE_TYPES
from saferetry._driver.binding import current_transaction
from saferetry._idempotency import odm_saves
from saferetry._values.objects import CONTAINERS, dict_of, is_cached_property, items_of, slots_of
from saferetry._values.serialization import SCALAR_TYPES

# Classes by module and name, because these libraries are not dependencies.
_DOCUMENT_CLASSES = (
    ("mongoengine.base", "BaseDocument"),
    ("beanie", "Document"),
    ("odmantic", "Model"),
)
_PART_CLASSES = (("mongoengine.base.datastructures", "StrictDict"), ("pydantic.main", "BaseModel"))
_IMMUTABLE: tuple[type, ...] = (
    *DATE_TYPES,
    Decimal,
    Enum,
    ObjectId,
    UUID,
    frozenset,
    *SCALAR_TYPES,
)

# The search is bounded, because a method's object may lead to the whole application.
_SEARCH_DEPTH = 3  # as in `self.cart.orders[0]`
_SEARCH_WIDTH = 20  # a container is abandoned if this many items lead to no document

_Copy = Callable[[Any], Any]

_in_flight: set[DocumentSnapshot] = set()


class DocumentSnapshot:
    """The state of a call's ODM documents before its first attempt.

    Attributes:
        documents: the documents that were found, by `id`.
        is_stale: whether a modified document was not restored, because a concurrent call has it
            too and might have lost its own changes.
    """

    def __init__(self) -> None:
        self.documents: dict[int, object] = {}
        self.is_stale = False
        self._states: dict[int, _ObjectState] = {}
        self._copies: dict[int, Callable[[], object]] = {}  # by the `id` of what they replace
        self._shared: set[int] = set()
        self._owner: object = None
        self._classes = _imported(_DOCUMENT_CLASSES)

    def search(self, value: object) -> None:
        """Save the documents that a value is or holds."""
        if self._classes:
            self._search(value, self._classes, _SEARCH_DEPTH)

    def add(self, model: object, copy: _Copy | None = None) -> None:
        """Save a Pydantic model or a dataclass instance, and treat it like a document.

        Args:
            model: what to save.
            copy: copies the members that cannot be reset in place, such as Protobuf messages.
        """
        self._save(model, self._classes, copy)

    def acquire(self) -> None:
        """Begin an attempt, and note which documents other transactions are using."""
        if not self.documents:
            return
        self._owner = current_transaction.get()
        _in_flight.add(self)
        for other in _in_flight.copy():
            if other._owner is not self._owner:
                shared = self._states.keys() & other._states.keys()
                self._shared.update(shared)
                other._shared.update(shared)

    def release(self) -> None:
        """End the call."""
        _in_flight.discard(self)

    def has_changed(self) -> bool:
        """Return whether any document holds other values now."""
        return any(state.has_changed() for state in self._states.values())

    def restore(self) -> None:
        """Reset the documents in place."""
        for address, state in self._states.items():
            if address not in self._shared:
                state.restore(self._renew if self._copies else _keep)
            elif state.has_changed():
                self.is_stale = True
            else:
                state.forget_cached_values()
        odm_saves.on_restored(self._states)

    def _search(self, value: Any, classes: tuple[type, ...], depth: int) -> bool:
        kind = type(value)  # unlike `isinstance`, this does not evaluate a lazy proxy
        if kind in SCALAR_TYPES or issubclass(kind, type | ModuleType | FunctionType):
            return False
        if issubclass(kind, classes):
            self._save(value, classes)
            return True
        if not depth or str(kind.__module__).startswith(("pymongo.", "saferetry.")):
            return False
        if issubclass(kind, CONTAINERS):
            sample = items_of(value, _SEARCH_WIDTH)
            if not any(self._search(item, classes, depth - 1) for item in sample):
                return False
            members = items_of(value)
        else:
            members = [*dict_of(value).values(), *slots_of(value).values()]
        found = [self._search(member, classes, depth - 1) for member in members]
        return any(found)

    def _save(self, document: object, classes: tuple[type, ...], copy: _Copy | None = None) -> None:
        """Save a document with its containers, and its embedded and referenced documents."""
        self.documents[id(document)] = document
        part_classes = (*CONTAINERS, *classes, *_imported(_PART_CLASSES))
        pending = [(document, copy)]
        while pending:
            part, copy = pending.pop()
            kind = type(part)
            if kind in SCALAR_TYPES or id(part) in self._states:
                continue
            if issubclass(kind, part_classes) or dataclasses.is_dataclass(kind):
                state = _ObjectState(part)
                self._states[id(part)] = state
                # An ODM's document also holds that library's own objects, which must stay.
                copy = None if issubclass(kind, classes) else copy
                pending.extend((member, copy) for member in state.members())
            elif copy is not None and not issubclass(kind, _IMMUTABLE):
                self._copies[id(part)] = partial(copy, copy(part))

    def _renew(self, member: Any) -> object:
        """Return a member as it was, even if that takes a copy."""
        if isinstance(member, tuple):
            items = list(map(self._renew, member))
            is_same = all(map(operator.is_, items, member))
            return member if is_same else getattr(type(member), "_make", tuple)(items)
        copy = self._copies.get(id(member))
        return member if copy is None else copy()


def _keep(member: object) -> object:
    return member


def capture(document: object) -> Callable[[], None]:
    """Return a function that resets a document to its present state."""
    snapshot = DocumentSnapshot()
    snapshot.add(document)

    def reset() -> None:
        for state in snapshot._states.values():
            state.restore()

    return reset


def restorable_in(transaction: object) -> set[int]:
    """Return the `id` of each object that the running calls of a transaction can reset."""
    snapshots = [each for each in _in_flight.copy() if each._owner is transaction]
    return {address for snapshot in snapshots for address in snapshot._states}


class _ObjectState:
    """The items and attributes of one object. All access bypasses the ODM's change tracking."""

    def __init__(self, owner: Any) -> None:
        self._owner = owner
        self._attributes = dict(dict_of(owner))
        self._slots = slots_of(owner)
        self._items: Any = ()
        if isinstance(owner, dict):
            self._items = dict(dict.items(owner))
        elif isinstance(owner, CONTAINERS):
            self._items = items_of(owner)

    def members(self) -> list[object]:
        """Return the values that the object held."""
        return [*self._attributes.values(), *self._slots.values(), *items_of(self._items)]

    def has_changed(self) -> bool:
        """Return whether the object holds other values now. Filling a cache is no change."""
        try:
            return self._content() != _ObjectState(self._owner)._content()
        except Exception:  # noqa: BLE001 - an array has no truth value
            return True

    def forget_cached_values(self) -> None:
        """Empty the cached properties that may have been computed from uncommitted data."""
        attributes = dict_of(self._owner)
        for name in attributes.copy().keys() - self._attributes.keys():
            if is_cached_property(self._owner, name):
                attributes.pop(name, None)

    def _content(self) -> tuple[object, ...]:
        attributes = {
            name: value
            for name, value in self._attributes.items()
            if not is_cached_property(self._owner, name)
        }
        return attributes, self._slots, self._items

    def restore(self, renew: Callable[[object], object] = _keep) -> None:
        """Reset the object, to what `renew` returns for each of its members."""
        owner = self._owner
        _reset_dict(dict_of(owner), {name: renew(each) for name, each in self._attributes.items()})
        for slot in slots_of(owner).keys() - self._slots.keys():
            slot.__delete__(owner)
        for slot, value in self._slots.items():
            slot.__set__(owner, renew(value))
        if isinstance(owner, dict):
            _reset_dict(owner, {key: renew(item) for key, item in self._items.items()})
        elif isinstance(owner, list):
            list.__setitem__(owner, slice(None), map(renew, self._items))
        elif isinstance(owner, set):
            owner.intersection_update(self._items)
            owner.update(self._items)
        elif isinstance(owner, deque):
            owner.clear()
            owner.extend(map(renew, self._items))


def _imported(names: Iterable[tuple[str, str]]) -> tuple[type, ...]:
    classes = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return tuple(each for each in classes if isinstance(each, type))


def _reset_dict(target: dict[Any, Any], items: dict[Any, Any]) -> None:
    base: Any = OrderedDict if isinstance(target, OrderedDict) else dict
    if list(base.keys(target)) != list(items):  # avoided if possible: others may be reading
        base.clear(target)
    base.update(target, items)
