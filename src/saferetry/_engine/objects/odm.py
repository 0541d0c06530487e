"""Rolls back the documents of ODMs with the transaction that saved them.

Such an object remembers its `id` and which of its changes are saved. If it kept that after a
rollback, its next `save()` would omit an update or refer to a document that does not exist.
`odm_saves` covers the documents that the search here does not find.
"""

import dataclasses
import operator
import sys
from collections import defaultdict
from collections.abc import Callable, Iterable
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from types import FunctionType, ModuleType
from typing import Any
from uuid import UUID

from bson import ObjectId

from saferetry._base.clock import DATE_TYPES
from saferetry._base.objects import (
    CONTAINERS,
    FROZEN_DICTS,
    dict_of,
    items_of,
    module_name_of,
    slots_of,
    with_values,
)
from saferetry._client.driver.binding import current_transaction
from saferetry._engine.objects import odm_saves
from saferetry._engine.objects.object_states import ObjectState, StateTable, keep, table_for
from saferetry._frameworks import mongoengine
from saferetry._frameworks.questions import ODM_DOCUMENT_CLASSES
from saferetry._values.serialization import LEAF_TYPES, SCALAR_TYPES

_PART_CLASSES = (mongoengine.PART_CLASS, ("pydantic.main", "BaseModel"))  # by module and name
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

    Call `search` and `add` to choose the documents, and then `save`.

    Attributes:
        documents: the documents that were found, by `id`.
        is_stale: whether a modified document was not restored, because a concurrent call has it
            too and might have lost its own changes.
    """

    def __init__(self) -> None:
        self.documents: dict[int, object] = {}
        self.is_stale = False
        self._unsaved: dict[_Copy | None, list[object]] = defaultdict(list)
        self._parts: dict[int, object] = {}  # all that has been saved, by `id`
        self._tables: dict[type, StateTable] = {}  # the states of those, by their class
        self._document_kinds: set[type] = set()  # those of these classes that are an ODM's
        self._copies: dict[int, Callable[[], object]] = {}  # by the `id` of what they replace
        self._shared: set[int] = set()
        self._owner: object = None
        self._classes = _imported(ODM_DOCUMENT_CLASSES)

    def search(self, value: object) -> None:
        """Add the documents that a value is or holds."""
        if self._classes:
            self._search(value, _SEARCH_DEPTH)

    def add(self, model: object, copy: _Copy | None = None) -> None:
        """Treat a Pydantic model or a dataclass instance like a document.

        Args:
            model: what `save` is to save.
            copy: copies the members that cannot be reset in place, such as Protobuf messages.
        """
        self.documents[id(model)] = model
        self._unsaved[copy].append(model)

    def save(self) -> None:
        """Save the added documents with their containers, and the documents that they hold."""
        for copy, documents in self._unsaved.items():
            self._save_parts(documents, copy)
        self._unsaved.clear()

    def acquire(self) -> None:
        """Begin an attempt, and note which documents other transactions are using."""
        if not self.documents:
            return
        self._owner = current_transaction.get()
        _in_flight.add(self)
        for other in _in_flight.copy():
            if other._owner is not self._owner:
                shared = self._parts.keys() & other._parts.keys()
                self._shared.update(shared)
                other._shared.update(shared)

    def release(self) -> None:
        """End the call."""
        _in_flight.discard(self)

    def has_changed(self) -> bool:
        """Return whether any document holds other values now."""
        return any(table.has_changed() for table in self._tables.values())

    def restore(self) -> None:
        """Reset the documents in place."""
        for address, state in self._states().items():
            if address not in self._shared:
                state.restore(self._renew if self._copies else keep)
            elif state.has_changed():
                self.is_stale = True
            else:
                state.forget_cached_values()
        odm_saves.on_restored(self._parts)

    def _states(self) -> dict[int, ObjectState]:
        """Return the state of each part by its `id`, in the order in which they were saved."""
        tables = self._tables.values()
        states = {id(part): state for table in tables for part, state in table.states()}
        return {address: states[address] for address in self._parts}

    def _search(self, value: Any, depth: int) -> bool:
        kind = type(value)  # unlike `isinstance`, this does not evaluate a lazy proxy
        if kind in SCALAR_TYPES or issubclass(kind, (type, ModuleType, FunctionType)):
            return False
        if issubclass(kind, self._classes):
            self.add(value)
            return True
        if not depth or module_name_of(kind).partition(".")[0] in ("pymongo", "saferetry"):
            return False
        if issubclass(kind, CONTAINERS):
            sample = items_of(value, _SEARCH_WIDTH)
            if not any(self._search(item, depth - 1) for item in sample):
                return False
            members = items_of(value)
        else:
            members = [*dict_of(value).values(), *slots_of(value).values()]
        found = [self._search(member, depth - 1) for member in members]
        return any(found)

    def _save_parts(self, level: list[object], copy: _Copy | None) -> None:
        """Save objects level by level, so that each table gets those of a whole poll at once."""
        while groups := _by_class(level):
            level = []
            tables = {kind: self._tables.get(kind) or self._new_table(kind) for kind in groups}
            if copy is not None:
                # An ODM's document also holds that library's own objects, which must stay.
                for kind in filter(self._document_kinds.__contains__, tables):
                    self._save_parts(groups.pop(kind), None)
            for kind, group in groups.items():
                unsaved = {id(part): part for part in group if id(part) not in self._parts}
                if table := tables[kind]:
                    self._parts |= unsaved
                    level += table.add(list(unsaved.values()))
                elif copy is not None and not issubclass(kind, _IMMUTABLE):
                    for address, part in unsaved.items():
                        self._copies[address] = partial(copy, copy(part))

    def _new_table(self, kind: Any) -> StateTable | None:
        """Return the table for a class whose instances are reset in place, or else None."""
        if issubclass(kind, self._classes):
            self._document_kinds.add(kind)
        elif not _is_part(kind):
            return None
        self._tables[kind] = table_for(kind)
        return self._tables[kind]

    def _renew(self, member: Any) -> object:
        """Return a member as it was, even if that takes a copy."""
        if isinstance(member, tuple):
            items = list(map(self._renew, member))
            is_same = all(map(operator.is_, items, member, strict=True))
            return member if is_same else getattr(type(member), "_make", tuple)(items)
        if issubclass(type(member), FROZEN_DICTS):
            return with_values(member, self._renew)
        copy = self._copies.get(id(member))
        return member if copy is None else copy()


def _by_class(objects: Iterable[object]) -> dict[type, list[object]]:
    """Group the objects that are not leaves."""
    groups = defaultdict(list)
    for each in objects:
        if type(each) not in LEAF_TYPES:
            groups[type(each)].append(each)
    return groups


@lru_cache(maxsize=1024)
def _is_part(kind: type) -> bool:
    """Return whether a class is that of a container or a model, which a document may hold."""
    is_known = issubclass(kind, (*CONTAINERS, *_imported(_PART_CLASSES)))
    return is_known or dataclasses.is_dataclass(kind)


def capture(document: object) -> Callable[[], None]:
    """Return a function that resets a document to its present state."""
    snapshot = DocumentSnapshot()
    snapshot.add(document)
    snapshot.save()

    def reset() -> None:
        for state in snapshot._states().values():
            state.restore()

    return reset


def restorable_in(transaction: object) -> set[int]:
    """Return the `id` of each object that the running calls of a transaction can reset."""
    snapshots = [each for each in _in_flight.copy() if each._owner is transaction]
    return set().union(*(snapshot._parts for snapshot in snapshots))


def _imported(names: Iterable[tuple[str, str]]) -> tuple[type, ...]:
    classes = (getattr(sys.modules.get(module), name, None) for module, name in names)
    return tuple(each for each in classes if isinstance(each, type))
