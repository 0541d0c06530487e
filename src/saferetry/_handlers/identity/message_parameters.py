"""Finds the Kafka message, or the polled batch, among a handler's parameters."""

import dataclasses
import typing
from collections.abc import Callable, Collection, Mapping
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import Any, get_args, get_origin
from uuid import UUID

from bson import ObjectId

from saferetry._base.clock import DATE_TYPES
from saferetry._base.objects import DICTS
from saferetry._base.signatures import annotation_of, signature_of
from saferetry._base.validation import require
from saferetry._frameworks import faststream
from saferetry._handlers.identity.fingerprint import is_comparable
from saferetry._handlers.identity.messages import MESSAGE_FIELDS, message_of
from saferetry._handlers.identity.polled_batch import PolledBatch, count_messages
from saferetry._values import hints
from saferetry._values.models import is_model
from saferetry._values.serialization import SCALAR_TYPES

_NEVER_MESSAGES: tuple[Any, ...] = (*SCALAR_TYPES, Decimal, Enum, ObjectId, UUID, *DATE_TYPES)


class MessageParameters:
    """What a function's signature and arguments tell about the messages that it gets. Thread-safe.

    Args:
        function: the handler.
        origin: its name for error messages.
    """

    def __init__(self, function: Callable[..., Any], origin: str) -> None:
        self._function = function
        self._origin = origin
        self._parameters = signature_of(function).parameters

    def require_one(self) -> None:
        """Refuse a function whose annotations rule out that it ever gets a message.

        A framework may take an error at each call for the message's fault, and commit its offset.
        """
        require(
            any(map(self._may_get_messages, self._parameters.keys() - {"self", "cls"})),
            f"{self._origin} has no idempotency key, and no parameter for a Kafka message or a "
            "batch of them. Outside a Kafka consumer, write @app.once(key=...) with the work's own "
            "ID, such as a payment's, or with a function that returns it. In a consumer, add that "
            f"parameter ({faststream.MESSAGE_HINT})",
        )

    def find_batch(self, arguments: Mapping[str, Any]) -> PolledBatch | None:
        """Return the batch in a call without `key=`, or None if it has none.

        Raises:
            ConfigurationError: it is not clear which messages identify the work.
        """
        if message_of(next(iter(arguments.values()), None)):
            return None
        holders = [name for name, value in arguments.items() if count_messages(value)]
        require(
            len(holders) <= 1,
            f"{self._origin}: {' and '.join(holders)} all hold Kafka messages, so it is unknown "
            "which identify the work: pass them as one list",
        )
        name = holders[0] if holders else self._empty_poll_in(arguments)
        if name is None or message_of(arguments[name]):
            return None
        body = self._body_in(arguments) if name in self._injected else None
        return PolledBatch(
            arguments, name, body, injected=self._injected_from_message, origin=self._origin
        )

    def without_services(self, arguments: Mapping[str, Any]) -> Mapping[str, Any]:
        """Leave out the injected arguments that cannot be compared, such as a logger."""
        return {
            name: value
            for name, value in arguments.items()
            if name not in self._possible_services or count_messages(value) or is_comparable(value)
        }

    def _empty_poll_in(self, arguments: Mapping[str, Any]) -> str | None:
        """Return what an empty poll returns, if it comes first or no other argument holds data."""
        names = [
            name
            for name, value in arguments.items()
            if isinstance(value, list | tuple | Mapping) or is_model(value)
            if self._may_get_messages(name)
        ]
        empty = [name for name in names if _is_empty_poll(arguments[name])]
        if not empty:
            return None
        is_first = empty[0] == next(iter(arguments))
        return empty[0] if is_first or empty == names else None

    def _body_in(self, arguments: Mapping[str, Any]) -> str | None:
        """Return the parameter to which a framework passes the decoded messages, if any."""
        return next((name for name in arguments if name not in self._injected), None)

    @cached_property
    def _injected(self) -> frozenset[str]:
        return frozenset(name for name in self._parameters if self._marker_of(name) is not None)

    @cached_property
    def _possible_services(self) -> frozenset[str]:
        """The injected parameters, including those whose marker stands behind an alias.

        A batch still takes the latter for ordinary arguments, as the hashes in its records do.
        """
        return self._injected | {
            name
            for name in self._parameters
            for marker in getattr(hints.meaning_of(self._annotation_of(name)), "__metadata__", ())
            if faststream.is_injection_marker(marker)
        }

    @cached_property
    def _injected_from_message(self) -> Mapping[str, bool]:
        return {name: self._depends_on_message(name) for name in self._injected}

    def _marker_of(self, name: str) -> object:
        """Return the parameter's `Context` or `Depends`, or None."""
        metadata = getattr(self._annotation_of(name), "__metadata__", ())
        for marker in (self._parameters[name].default, *metadata):
            if faststream.is_injection_marker(marker):
                return marker
        return None

    def _depends_on_message(self, name: str) -> bool:
        """Return whether a framework makes a parameter's value from the message."""
        marker = self._marker_of(name)
        if marker is None:
            return True
        if (dependency := getattr(marker, "dependency", None)) is None:
            return (getattr(marker, "name", "") or name).partition(".")[0] == "message"
        try:
            inputs = MessageParameters(dependency, self._origin)
        except TypeError, ValueError:  # a builtin without a signature
            return False
        return any(map(inputs._depends_on_message, inputs._parameters))

    def _may_get_messages(self, name: str) -> bool:
        annotation = hints.without_aliases(self._annotation_of(name))
        return self._depends_on_message(name) and _may_hold_messages(annotation)

    def _annotation_of(self, name: str) -> Any:
        try:
            return annotation_of(self._function, name)
        except Exception:  # noqa: BLE001 - it may name what only a type checker imports
            return Any


def _is_empty_poll(value: object) -> bool:
    lists = value.values() if isinstance(value, Mapping) else [value]
    return all(isinstance(each, list | tuple) and not each for each in lists)


def _may_hold_messages(annotation: Any) -> bool:
    """Return False only for the annotation of plain data, such as `str` or `list[Order]`."""
    # The caller has written out the aliases, so those that are left are recursive.
    return any(map(_type_may_hold_messages, hints.alternatives_of(annotation, opens_aliases=False)))


def _type_may_hold_messages(kind: Any) -> bool:
    origin = get_origin(kind) or kind
    arguments = [each for each in get_args(kind) if each is not Ellipsis]
    if not isinstance(origin, type) or origin in (Any, object):
        return True
    if issubclass(origin, _NEVER_MESSAGES) or typing.is_typeddict(origin):
        return False
    if arguments and issubclass(origin, Mapping):
        return _may_hold_messages(arguments[0]) and _may_hold_messages(arguments[-1])
    if arguments and issubclass(origin, Collection):
        return any(each not in DICTS and _may_hold_messages(each) for each in arguments)
    if dataclasses.is_dataclass(origin) or hasattr(origin, "__pydantic_fields__"):
        names = {
            *dir(origin),
            *getattr(origin, "__dataclass_fields__", ()),
            *getattr(origin, "__pydantic_fields__", ()),
        }
        return "raw_message" in names or names.issuperset(MESSAGE_FIELDS)
    return True
