"""The saved states of objects that a rollback resets in place.

A poll of 500 orders has about 15,000 such objects. All are saved before the handler runs, and
compared while its transaction holds its locks, but they are seldom reset. So the objects of one
class share a table, whose columns are filled and compared as whole lists. An `ObjectState`, which
knows the rules, is made only for a table that differs, or for a rollback.

A model's attributes and items go into flat lists. Python's garbage collector runs after so many new
containers, and a copy for each object would cause over a quarter more of its costly full runs.
"""

from collections import OrderedDict, deque
from collections.abc import Callable, Collection, Iterable, Iterator
from itertools import chain, islice, repeat
from types import MemberDescriptorType
from typing import Any

from saferetry._base.objects import (
    CONTAINERS,
    declared_slots,
    dict_of,
    has_ordinary_dict,
    is_cached_property,
    items_of,
    pairs_of,
    slots_of,
)
from saferetry._values.models import is_mere_model_class
from saferetry._values.serialization import LEAF_TYPES

_SlotColumns = dict[MemberDescriptorType, list[object]]

_read_attribute = object.__getattribute__


def keep(member: object) -> object:
    """Return a member as it is."""
    return member


class ObjectState:
    """The items and attributes of one object. All access bypasses the ODM's change tracking.

    Args:
        owner: the object.
        attributes: a copy of its `__dict__`.
        slots: the values of its assigned slots.
        items: a copy of a dict, or the items of another container as a list.
    """

    def __init__(
        self,
        owner: Any,
        attributes: dict[str, object],
        slots: dict[MemberDescriptorType, object],
        items: Any = (),
    ) -> None:
        self.owner = owner
        self._attributes = attributes
        self._slots = slots
        self._items = items

    @classmethod
    def of(cls, owner: Any) -> ObjectState:
        """Return the present state of any object."""
        items: Any = ()
        kind = type(owner)  # unlike `isinstance`, this does not evaluate a lazy proxy
        if issubclass(kind, dict):
            items = _copy_dict(owner)
        elif issubclass(kind, CONTAINERS):
            items = items_of(owner)
        return cls(owner, dict(dict_of(owner)), slots_of(owner), items)

    def members(self) -> list[object]:
        """Return the values that the object held."""
        return [*self._attributes.values(), *self._slots.values(), *items_of(self._items)]

    def has_changed(self) -> bool:
        """Return whether the object holds other values now. Filling a cache is no change."""
        try:
            return self._content() != ObjectState.of(self.owner)._content()
        except Exception:  # noqa: BLE001 - an array has no truth value
            return True

    def forget_cached_values(self) -> None:
        """Empty the cached properties that may have been computed from uncommitted data."""
        attributes = dict_of(self.owner)
        for name in attributes.copy().keys() - self._attributes.keys():
            if is_cached_property(self.owner, name):
                attributes.pop(name, None)

    def _content(self) -> tuple[object, ...]:
        attributes = {
            name: value
            for name, value in self._attributes.items()
            if not is_cached_property(self.owner, name)
        }
        return attributes, self._slots, self._items

    def restore(self, renew: Callable[[object], object] = keep) -> None:
        """Reset the object, to what `renew` returns for each of its members."""
        owner = self.owner
        _reset_dict(dict_of(owner), {name: renew(each) for name, each in self._attributes.items()})
        for slot in slots_of(owner).keys() - self._slots.keys():
            slot.__delete__(owner)
        for slot, value in self._slots.items():
            slot.__set__(owner, renew(value))
        if not issubclass(type(owner), CONTAINERS):  # `isinstance` would evaluate a lazy proxy
            return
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


def add_states(
    states: dict[int, ObjectState], roots: Iterable[object], is_part: Callable[[object], bool]
) -> None:
    """Save, by `id`, the states of the parts among these objects, and of the parts within those."""
    pending = list(roots)
    while pending:
        part = pending.pop()
        if type(part) not in LEAF_TYPES and id(part) not in states and is_part(part):
            states[id(part)] = ObjectState.of(part)
            pending += states[id(part)].members()


class StateTable:
    """The states of objects of any class, each by itself."""

    def __init__(self) -> None:
        self._irregular: list[tuple[object, ObjectState]] = []

    def add(self, owners: list[Any]) -> Iterable[object]:
        """Save objects, and return the values that they hold."""
        states = list(map(ObjectState.of, owners))
        self._irregular += zip(owners, states, strict=True)
        return chain.from_iterable(map(ObjectState.members, states))

    def states(self) -> Iterator[tuple[object, ObjectState]]:
        """Yield each object with its saved state."""
        yield from self._irregular
        yield from self._states_in_columns()

    def has_changed(self) -> bool:
        """Return whether any of the objects holds other values now."""
        try:
            are_columns_equal = self._are_columns_equal()
        except Exception:  # noqa: BLE001 - a slot was deleted, or an array has no truth value
            are_columns_equal = False
        suspects = self._irregular if are_columns_equal else self.states()
        return any(state.has_changed() for _, state in suspects)

    def _states_in_columns(self) -> Iterable[tuple[object, ObjectState]]:
        return ()

    def _are_columns_equal(self) -> bool:
        return True


class _DictTable(StateTable):
    """The states of objects whose class is exactly `dict`."""

    def __init__(self) -> None:
        super().__init__()
        self._owners: list[dict[Any, Any]] = []
        self._copies: list[dict[Any, Any]] = []

    def add(self, owners: list[Any]) -> Iterable[object]:
        copies = list(map(dict.copy, owners))
        self._owners += owners
        self._copies += copies
        return chain.from_iterable(map(dict.values, copies))

    def _states_in_columns(self) -> Iterator[tuple[object, ObjectState]]:
        for owner, items in zip(self._owners, self._copies, strict=True):
            yield owner, ObjectState(owner, {}, {}, items)

    def _are_columns_equal(self) -> bool:
        return self._owners == self._copies


class _ItemTable(StateTable):
    """The states of objects whose class is exactly `list`, `set` or `tuple`."""

    def __init__(self) -> None:
        super().__init__()
        self._owners: list[Collection[object]] = []
        self._items: list[object] = []  # those of one object after another
        self._sizes: list[int] = []

    def add(self, owners: list[Any]) -> Iterable[object]:
        items: list[object] = []
        sizes = []
        try:
            for copy in map(tuple, owners):
                items += copy
                sizes.append(len(copy))
        except RuntimeError:  # another thread has resized one
            return super().add(owners)
        self._owners += owners
        self._items += items
        self._sizes += sizes
        return items

    def _states_in_columns(self) -> Iterator[tuple[object, ObjectState]]:
        items = iter(self._items)
        for owner, size in zip(self._owners, self._sizes, strict=True):
            yield owner, ObjectState(owner, {}, {}, list(islice(items, size)))

    def _are_columns_equal(self) -> bool:
        owners = self._owners
        return list(map(len, owners)) == self._sizes and _joined(owners) == self._items


class _InstanceTable(StateTable):
    """The states of one class's instances, which have only a `__dict__`, slots or both."""

    def __init__(self, kind: type) -> None:
        super().__init__()
        self._has_dict = has_ordinary_dict(kind)
        self._owners: list[object] = []
        # The attributes of one object after another, and how many each has.
        self._names: list[str] = []
        self._values: list[object] = []
        self._sizes: list[int] = []
        self._slots: _SlotColumns = {slot: [] for slot in declared_slots(kind)}

    def add(self, owners: list[Any]) -> Iterable[object]:
        try:
            slots = self._slots_of(owners)
        except AttributeError:  # one is not assigned
            return super().add(owners)
        self._owners += owners
        for slot, column in slots.items():
            self._slots[slot] += column
        start = len(self._values)
        # From a copy, so that another thread cannot put the names and the values out of step.
        for attributes in map(dict.copy, self._dicts_of(owners)):
            self._names += attributes
            self._values += attributes.values()
            self._sizes.append(len(attributes))
        return chain(self._values[start:], *slots.values())

    def _dicts_of(self, owners: list[object]) -> list[dict[str, object]]:
        if not self._has_dict:
            return [{}] * len(owners)
        return list(map(_read_attribute, owners, repeat("__dict__")))

    def _slots_of(self, owners: list[object]) -> _SlotColumns:
        return {slot: list(map(slot.__get__, owners)) for slot in self._slots}

    def _states_in_columns(self) -> Iterator[tuple[object, ObjectState]]:
        attributes = zip(self._names, self._values, strict=True)
        for row, owner in enumerate(self._owners):
            slots = {slot: column[row] for slot, column in self._slots.items()}
            yield owner, ObjectState(owner, dict(islice(attributes, self._sizes[row])), slots)

    def _are_columns_equal(self) -> bool:
        dicts = self._dicts_of(self._owners)
        return (
            list(map(len, dicts)) == self._sizes
            and _joined(dicts) == self._names
            and _joined(map(dict.values, dicts)) == self._values
            and self._slots_of(self._owners) == self._slots
        )


def table_for(kind: type) -> StateTable:
    """Return an empty table for the objects of exactly this class."""
    if kind is dict:
        return _DictTable()
    if kind in (list, set, tuple):
        return _ItemTable()
    has_only_slots = not any("__dict__" in vars(base) for base in kind.__mro__)
    if is_mere_model_class(kind) and (has_ordinary_dict(kind) or has_only_slots):
        return _InstanceTable(kind)
    return StateTable()


def _joined(groups: Iterable[Iterable[object]]) -> list[object]:
    return list(chain.from_iterable(groups))


def _copy_dict(source: dict[Any, Any]) -> dict[Any, Any]:
    """Copy a dict, which other threads can resize whenever a key such as an ObjectId is hashed."""
    if type(source).__iter__ is dict.__iter__:
        return dict.copy(source)  # this hashes nothing, and runs no code of a subclass
    try:
        return dict(pairs_of(source))
    except KeyError, RuntimeError:  # an `OrderedDict` hashes its keys to give their order
        return dict(list(dict.items(source)))


def _reset_dict(target: dict[Any, Any], items: dict[Any, Any]) -> None:
    base: Any = OrderedDict if isinstance(target, OrderedDict) else dict
    if list(base.keys(target)) != list(items):  # avoided if possible: others may be reading
        base.clear(target)
    base.update(target, items)
