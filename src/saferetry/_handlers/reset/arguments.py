"""Snapshots of a call's arguments, so that each attempt starts with the same values."""

from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Collection, Iterable, Mapping
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import Any, cast

from bson import SON, ObjectId

from saferetry._base.objects import FROZEN_DICTS, is_instance, with_values
from saferetry._client.driver.topology import namespace_of
from saferetry._engine.objects.object_states import ObjectState
from saferetry._engine.objects.odm import DocumentSnapshot
from saferetry._frameworks import django, faststream
from saferetry._handlers.identity.canonical import too_deep
from saferetry._handlers.identity.messages import (
    MessageSnapshot,
    attribute_of,
    is_consumer,
    message_of,
    unwrap,
)
from saferetry._handlers.identity.polled_batch import is_wrapped_batch
from saferetry._handlers.reset.changes import ChangeWatch
from saferetry._handlers.reset.envelopes import is_envelope, save_envelope
from saferetry._handlers.reset.requests import RequestSnapshot
from saferetry._values.copying import DeepCopier
from saferetry._values.models import is_model
from saferetry._values.serialization import LEAF_TYPES, SCALAR_TYPES

_Container = dict[Any, Any] | list[Any] | deque[Any]
_Items = dict[Any, Any] | list[Any]

# These are restored in place, so that the caller sees the changes of the final attempt, such as a
# generated `_id`. Subclasses may have rules of their own, and are copied.
_RESTORED_IN_PLACE = (dict, OrderedDict, defaultdict, SON, list, deque)


@dataclass(frozen=True, slots=True)
class _PlainCopy:
    """The saved form of what is copied whether or not it looks like a message.

    That is a payload, or an immutable message with mutable parts, such as kafka-python's.
    """

    value: object


class ArgumentSnapshot:
    """The arguments as they were before the first attempt.

    Dicts, lists, models and the envelopes of messages are reset in place. Any other object is
    replaced with a copy of its former self if an attempt has changed it, or else stays itself.

    Those other objects may be services, so resetting them in place could undo other threads'
    changes.

    Args:
        arguments: the call's arguments, by parameter name.
        instance: a method's object, or None.
        models: the models in the compared arguments, which are restored in place. Any other may
            be a service that the whole application shares.
        not_to_copy: objects, by `id`, that every attempt and every copy must get as they are.

    Attributes:
        odm: the ODM documents in the arguments and on a method's object.
        envelopes: the envelopes of messages in the arguments.
    """

    def __init__(
        self,
        arguments: Mapping[str, Any],
        instance: object,
        models: Iterable[object],
        not_to_copy: Mapping[int, object],
    ) -> None:
        self.odm = DocumentSnapshot()
        self._originals = _WatchingCopier(self.odm.documents, not_to_copy)
        self._copier: _Copier = self._originals
        self._not_to_copy = not_to_copy
        for model in models:
            self.odm.add(model, self._copy)
        if instance is not None:
            self.odm.search(instance)
        # Each container with its original items, by the container's `id`.
        self._containers: dict[int, tuple[_Container, _Items]] = {}
        # The saved form of each `frozendict` with its original, by the former's `id`.
        self._frozen_dicts: dict[int, tuple[object, Mapping[Any, Any]]] = {}
        self._messages = MessageSnapshot()
        # The function that replaces a message's key or value, with a copy of the original.
        self._payloads: list[tuple[Callable[[object], None], object]] = []
        self.envelopes: list[object] = []
        # The state of each envelope, and of the data in it, by `id`.
        self._envelope_states: dict[int, ObjectState] = {}
        self._requests: list[RequestSnapshot] = []
        self._forms: list[object] = []
        self._reset_with_requests: dict[int, object] = {}  # for the next `restore` alone
        self._given = dict(arguments)
        self._arguments = {}
        for name, value in arguments.items():
            try:
                self._arguments[name] = self._save(value)
            except RecursionError:
                raise too_deep(name) from None
        self.odm.save()
        for request in self._requests:
            for form in self._forms:
                request.add_form(form, is_copied=id(form) not in self._originals.uncopied)

    @property
    def restores_in_place(self) -> bool:
        """Whether `restore` affects any object of the caller's."""
        return bool(self._containers or self.odm.documents or self.envelopes)

    @property
    def uncopied(self) -> Collection[object]:
        """The objects that are neither immutable nor reset, and that each attempt gets as is."""
        return [
            value
            for address, value in self._originals.uncopied.items()
            if type(value) not in LEAF_TYPES and address not in self.odm.documents
        ]

    def has_changed(self) -> bool:
        """Return whether the caller's objects may differ, other than by an `_id` from an insert."""
        return (
            self._given != self._arguments
            or any(
                _has_other_items(container, saved)
                for container, saved in self._containers.values()
                if type(container) is not type(saved) or container != saved  # a quicker test
            )
            or self._messages.has_changed()
            or self.odm.has_changed()
        )

    def restore(self) -> dict[str, Any]:
        """Reset the caller's objects, and return the arguments for another attempt."""
        in_place = {address: container for address, (container, _) in self._containers.items()}
        shared, self._reset_with_requests = self._reset_with_requests, {}
        self._copier = self._originals.for_its_copies(in_place | shared | self.odm.documents)
        self.odm.restore()
        for state in self._envelope_states.values():
            state.restore()
        self._messages.restore()
        for replace, saved in self._payloads:
            replace(self._fresh(saved))
        for container, saved in self._containers.values():
            self._refill(container, saved)
        return {name: self._fresh(value) for name, value in self._arguments.items()}

    def restore_requests(self) -> None:
        """Reset the web requests, which is only for a rerun.

        After a call that fails, the view may need what the handler has left, such as a message
        for the user, or a count of wrong passwords in the session.
        """
        for request in self._requests:
            self._reset_with_requests.update(request.restore())

    def _refill(self, container: Any, saved: _Items) -> None:
        if isinstance(saved, dict):
            items = {key: self._fresh(item) for key, item in saved.items()}
            if list(container) != list(items):  # avoided if possible: others may be reading
                container.clear()
            container.update(items)
        elif isinstance(container, list):
            container[:] = map(self._fresh, saved)
        else:
            members = list(map(self._fresh, saved))
            container.clear()
            container.extend(members)

    def _save(self, value: Any) -> Any:
        """Return a container itself after saving its items, and a copy of any other value."""
        kind = type(value)
        if kind in _RESTORED_IN_PLACE:
            if id(value) not in self._containers:
                self._save_items(value)
            return value
        if kind in LEAF_TYPES:
            return value
        if kind is tuple:
            return tuple(map(self._save, value))
        if kind in FROZEN_DICTS:
            saved = with_values(value, self._save)
            self._frozen_dicts[id(saved)] = (saved, value)
            return saved
        self.odm.search(value)
        if django.is_request(value):
            self._requests.append(RequestSnapshot(value))
        elif django.is_form(value):
            self._forms.append(value)
        if not self._save_payloads(value):
            return _PlainCopy(self._copier.deep_copy(value))
        saved = self._copy(value)
        if saved is value and id(value) not in self.odm.documents and is_envelope(value):
            self.envelopes.append(value)
            save_envelope(value, self._envelope_states, self.odm.documents)
        return saved

    def _save_items(self, container: _Container) -> None:
        saved: Any
        items: Iterable[tuple[Any, object]]
        if isinstance(container, dict):
            saved = dict(container)
            items = saved.items()
        else:
            saved = list(container)
            items = enumerate(saved)
        self._containers[id(container)] = (container, saved)  # first, as it may contain itself
        if type(container) is list and self._messages.add_undecoded(container):
            return
        for key, item in items:
            if type(item) not in LEAF_TYPES:
                saved[key] = self._save(item)

    def _save_payloads(self, value: object) -> bool:
        """Save what deserializers have made of a message, which is not copied itself.

        Returns:
            False if the value is a message whose key or value cannot be put back.
        """
        message = message_of(value)
        if message is None:
            return True
        raw_message = unwrap(value)
        self._messages.add(raw_message, message)
        for field in ("key", "value"):
            payload = getattr(message, field)
            if (saved := self._save_payload(payload)) is not payload:
                if (replace := _setter_of(raw_message, field)) is None:
                    return False
                self._payloads.append((replace, saved))
        return True

    def _save_payload(self, payload: object) -> object:
        if type(payload) in LEAF_TYPES:
            return payload
        if is_model(payload):
            self.odm.add(payload, self._copy_member)
            return payload
        if is_instance(payload, "unittest.mock", "NonCallableMock"):
            return payload  # it looks like a message, whose key and value are further ones
        if not _invents_attributes(payload):
            return self._save(payload)
        self.odm.search(payload)
        saved = self._copier.deep_copy(payload)
        return payload if saved is payload else _PlainCopy(saved)

    def _fresh(self, saved: Any) -> Any:
        if type(saved) in LEAF_TYPES:
            return saved
        if isinstance(saved, _PlainCopy):
            return self._copier.deep_copy(saved.value)
        faststream.forget_decoded_body(saved)
        if type(saved) is tuple:
            return tuple(map(self._fresh, saved))
        if id(saved) in self._frozen_dicts:
            _, original = self._frozen_dicts[id(saved)]
            fresh = with_values(saved, self._fresh)
            # It may be a constant, which the handler compares by identity.
            is_intact = _is_same(tuple(fresh.values()), tuple(original.values()))
            return original if is_intact else fresh
        return saved if type(saved) in _RESTORED_IN_PLACE else self._copy(saved)

    def _copy[T](self, value: T) -> T:
        return self._copier.copy(value)

    def _copy_member[T](self, member: T) -> T:
        """Copy a member of a payload's model."""
        return self._copier.deep_copy(member) if _invents_attributes(member) else self._copy(member)

    def copy[T](self, value: T) -> T:
        """Return a copy of a value that still holds the caller's own ODM documents."""
        return copy_if_possible(value, keep={**self._not_to_copy, **self.odm.documents})


def _invents_attributes(value: object) -> bool:
    """Return whether asking a value for a message's attributes would run its class's code."""
    return hasattr(type(value), "__getattr__") and namespace_of(value) is None


def _setter_of(message: object, field: str) -> Callable[[object], None] | None:
    """Return the function that gives a message another key or value, if it has one."""
    current = getattr(message, field)
    if callable(current):
        return getattr(message, f"set_{field}", None)
    try:
        setattr(message, field, current)
    except AttributeError:
        return None
    return partial(setattr, message, field)


def _is_same(fresh: object, original: object) -> bool:
    """Compare by identity, and tuples by that of their items, because a reset rebuilds them."""
    if type(fresh) is tuple and type(original) is tuple:
        return all(map(_is_same, fresh, original, strict=True))
    return fresh is original


def _has_other_items(container: _Container, saved: _Items) -> bool:
    if not isinstance(container, dict):
        return list(container) != saved
    items = dict(container)
    if "_id" not in saved and isinstance(items.get("_id"), ObjectId):
        del items["_id"]
    return items != saved


def copy_if_possible[T](value: T, keep: Mapping[int, object] | None = None) -> T:
    """Return a deep copy, or the value itself if it cannot or should not be copied.

    Args:
        value: what to copy.
        keep: objects, by `id`, that the copy shares with the original.
    """
    return _Copier(keep or {}).copy(value)


class _Copier:
    """Makes deep copies among which an object that the originals share is shared too.

    Args:
        keep: objects, by `id`, that the copies share with the originals. It may still grow.
    """

    def __init__(self, keep: Mapping[int, object]) -> None:
        self._keep = keep
        self._kept = 0
        self._memo: dict[int, Any] = {}
        self._deep = DeepCopier(self._memo)

    def copy[T](self, value: T) -> T:
        """Return a deep copy, or the value itself if it cannot or should not be copied."""
        if type(value) in SCALAR_TYPES:
            return value
        # A typed message copies just its value, which the handler may modify.
        is_message = message_of(value) is not None or is_wrapped_batch(value)
        is_opaque_message = is_message and attribute_of(value, "__deepcopy__") is None
        if is_opaque_message or is_consumer(value) or namespace_of(value) is not None:
            return value  # these may refer to a consumer or a client
        return self.deep_copy(value)

    def deep_copy[T](self, value: T) -> T:
        """Return a deep copy, or the value itself if it cannot be copied."""
        if len(self._keep) > self._kept:
            for address, kept in islice(self._keep.items(), self._kept, None):
                self._memo.setdefault(address, kept)
            self._kept = len(self._keep)
        size = len(self._memo)
        try:
            return cast("T", self._deep.copy(value))
        except Exception:  # noqa: BLE001 - an object such as a service is passed as it is
            while len(self._memo) > size:  # these copies may be incomplete
                self._memo.popitem()
            return value


class _WatchingCopier(_Copier):
    """A copier that can tell later which of the originals have changed."""

    def __init__(self, keep: Mapping[int, object], not_to_copy: Mapping[int, object]) -> None:
        super().__init__(keep)
        self._memo.update(not_to_copy)
        self._watch = ChangeWatch(self._memo)
        self.uncopied = dict(not_to_copy)

    def deep_copy[T](self, value: T) -> T:
        """Return a deep copy, or the value itself if it cannot be copied."""
        start = len(self._deep.originals)
        saved = super().deep_copy(value)
        if saved is not value:
            self._watch.add(value, self._deep.originals[start:])
        else:
            self.uncopied[id(value)] = value
        return saved

    def for_its_copies(self, reset_in_place: Mapping[int, object]) -> _Copier:
        """Return a copier for this one's copies, which returns the originals that can serve again.

        Args:
            reset_in_place: objects, by `id`, that can serve again even if they have changed.
        """
        originals = {**self._watch.reuse_unchanged(reset_in_place), **reset_in_place}
        replaced = {id(self._memo[key]): originals[key] for key in originals.keys() & self._memo}
        return _Copier({**self.uncopied, **reset_in_place, **replaced})
