"""Derives the idempotency key of a call from its arguments.

A key is always converted to a string, because other types can change on a round trip through BSON.
"""

import contextlib
import datetime as dt
import inspect
import json
import re
from collections.abc import Callable, Mapping, Sequence
from enum import Enum
from types import FunctionType
from typing import Any
from uuid import UUID

from bson import ObjectId

from saferetry._base.blame import UnusableValueError
from saferetry._base.signatures import signature_of
from saferetry._base.validation import require
from saferetry._error_details import free_of_data
from saferetry._frameworks import faststream
from saferetry._handlers.identity.argument_paths import ArgumentPath, is_path, require_parameter
from saferetry._handlers.identity.messages import message_of
from saferetry._values.sentinels import is_sentinel
from saferetry.errors import ConfigurationError

Key = str | tuple[str, ...] | Callable[..., Any] | None
type KeyValue = str | int | bytes | UUID | ObjectId | dt.date | Enum | tuple[KeyValue, ...]

KEY_FUNCTION_HINT = "If it is meant to compute another handler's key, write @app.once(key=...)"

# An oplog entry or a duplicate key error holds the key more than once, within 16 MiB.
_MAX_KEY_BYTES = 4 * 2**20
_ADDRESS = re.compile(r" at (0x[0-9a-fA-F]+)>")  # as in the default `repr`
_STRINGIFIED_TYPES = frozenset({int, UUID, ObjectId})
_as_json = json.JSONEncoder(ensure_ascii=False).encode  # `json.dumps` would build one each time


class KeyRule:
    """The `key=` option of a handler.

    Args:
        key: a path such as "order" or "order.id", a tuple of paths, a function, or None for the
            position of a Kafka message.
        signature: the handler's signature.
        origin: the handler's name for error messages.

    Attributes:
        paths: those that the option lists.

    Raises:
        ConfigurationError: the option does not fit the signature.
    """

    def __init__(self, key: Key, signature: inspect.Signature, origin: str) -> None:
        paths = paths_of(key)
        are_paths = paths and all(map(is_path, paths))
        require(
            key is None or are_paths or callable(key),
            f"{origin}: key is a parameter's name or a function, or else a path such as "
            f'"order.id" or a tuple of names and paths, not {key!r}',
        )
        self.paths = [ArgumentPath(path, signature, origin, "key") for path in paths]
        self._key = key
        self._origin = origin
        self._defaults = {name: each.default for name, each in signature.parameters.items()}
        self._inputs = _inputs_of(key, signature, origin) if callable(key) else []
        self._first_parameter = next(iter(signature.parameters), "")

    @property
    def composite_paths(self) -> tuple[str, ...] | None:
        """The option, if it is a tuple of paths."""
        return self._key if isinstance(self._key, tuple) else None

    @property
    def takes_first_parameter(self) -> bool:
        """Whether the option is a function that names it, which for a method is the object."""
        return self._first_parameter in self._inputs

    def key_of(self, arguments: Mapping[str, Any], instance: object = None) -> str:
        """Return the key as text, which unlike other types survives BSON unchanged.

        Args:
            arguments: the call's arguments, by parameter name.
            instance: a method's object, or None.

        Raises:
            TypeError: the key is empty or has an unsupported type.
            ConfigurationError: there is neither a `key=` nor a Kafka message, or the key has an
                argument's memory address.
            UnusableValueError: the key is too long, is not Unicode, or seems to have an address.
        """
        if isinstance(self._key, str):
            value = self._follow(self.paths[0], arguments, instance)
        elif isinstance(self._key, tuple):
            value = tuple(self._follow(path, arguments, instance) for path in self.paths)
        elif self._key is None:
            value = next(filter(message_of, arguments.values()), None)
            if value is None:
                raise ConfigurationError(self._explain_missing_key(arguments))
        elif self._inputs:
            values = {**self._defaults, **arguments}
            if instance is not None:
                values[self._first_parameter] = instance
            value = self._key(**{name: values[name] for name in self._inputs})
        else:
            value = self._key(next(iter(arguments.values())))
        key = self.text_of(value)
        if callable(self._key):
            self._refuse_addresses(key, arguments, instance)
        return key

    def text_of(self, value: object) -> str:
        """Return the text for a key's value, and raise as `key_of` does."""
        key = self._as_text(value)
        self._check_storable(key)
        return key

    def _explain_missing_key(self, arguments: Mapping[str, Any]) -> str:
        if is_decoration([*arguments.values()]):
            return f"{self._origin} has no idempotency key, and got a function. {KEY_FUNCTION_HINT}"
        return (
            f"{self._origin} has no idempotency key, and what it got is not a Kafka message or a "
            "batch of them. In a consumer, pass the message itself or a list of them "
            f"({faststream.MESSAGE_HINT}). Elsewhere, set key= to the work's own ID, such as a "
            "payment's"
        )

    def _check_storable(self, key: str) -> None:
        try:
            size = len(key.encode())
        except UnicodeEncodeError:
            raise UnusableValueError(
                f"{self._origin}: the idempotency key contains a lone surrogate, which is not "
                "valid Unicode. The handler did not run"
            ) from None  # the original error holds the key
        if size > _MAX_KEY_BYTES:
            raise UnusableValueError(
                f"{self._origin}: the idempotency key has {size:,} bytes, and the limit is 4 MiB: "
                "use an ID or a SHA-256. The handler did not run"
            )

    def _follow(self, path: ArgumentPath, arguments: Mapping[str, Any], instance: object) -> object:
        name = path.parameter
        if instance is not None and name == self._first_parameter:
            return path.key_in(instance)
        return path.key_in(arguments.get(name, self._defaults[name]))

    def former_key_of(self, arguments: Mapping[str, Any], instance: object) -> str:
        """Return the key that 0.2 derived if the key function takes the object, or else ""."""
        if not self._takes(instance):
            return ""
        try:
            return self.key_of(arguments)
        except Exception:  # noqa: BLE001 - then 0.2 cannot have completed the call
            return ""

    def _takes(self, instance: object) -> bool:
        return instance is not None and self.takes_first_parameter

    def _refuse_addresses(self, key: str, arguments: Mapping[str, Any], instance: object) -> None:
        if not (found := _ADDRESS.findall(key)):
            return
        addresses = {int(address, 16) for address in found}
        problem = (
            f"{self._origin}: the idempotency key contains an object's memory address, which is "
            "different when the call is repeated. Use an attribute that identifies the object, "
            "such as its id"
        )
        require(addresses.isdisjoint(map(id, (instance, *arguments.values()))), problem)
        # Any other address may be part of the data, such as the text of a logged error.
        if self._takes(instance):
            raise UnusableValueError(problem)

    def _as_text(self, value: object) -> str:
        if type(value) is str and value:
            return value
        if type(value) in _STRINGIFIED_TYPES:  # common, and the checks below would take longer
            return str(value)
        if type(value) is bytes and value:
            return _decode(value)
        if message := message_of(value):
            return message.position
        if isinstance(value, tuple) and value:
            return composite_key([self._as_text(part) for part in value])
        if isinstance(value, Enum):
            value = value.value
        if isinstance(value, bytes):
            value = _decode(value)
        if isinstance(value, dt.date) and not isinstance(value, dt.datetime):
            value = value.isoformat()
        is_supported = isinstance(value, str | int | UUID | ObjectId)
        if is_supported and not isinstance(value, bool) and value != "":
            return str(value)
        found = "empty" if isinstance(value, str | tuple) and not value else type(value).__name__
        is_missing = value is None or found == "empty" or is_sentinel(value)
        remedy = ". Give the work its own ID, which only its repeats share"
        problem = (
            f"{self._origin}: an idempotency key must be a string, an integer, a UUID, an "
            f"ObjectId, a date or bytes, or a tuple of these, not {found}"
            f"{remedy if is_missing else ''}"
        )
        raise free_of_data(TypeError(problem))


def is_decoration(args: Sequence[object]) -> bool:
    """Return whether a handler is called as a decorator, as after `@app.once(key_function)`."""
    return len(args) == 1 and type(args[0]) is FunctionType


def composite_key(parts: Sequence[str]) -> str:
    """Return the stored form of a key that is a tuple, which is a JSON array."""
    return f"[{', '.join(map(_as_json, parts))}]"


def parts_of_key(key: str) -> set[str]:
    """Return a stored key, and also the text of each of its parts if it was a tuple."""
    texts = {key}
    if key.startswith('["'):
        with contextlib.suppress(ValueError, RecursionError):  # a plain key may begin alike
            texts.update(*(parts_of_key(each) for each in json.loads(key) if type(each) is str))
    return texts


def paths_of(key: Key) -> tuple[str, ...]:
    """Return the parameter names and paths that a `key=` option lists."""
    if isinstance(key, str):
        return (key,)
    return key if isinstance(key, tuple) else ()


def batch_key(messages: Sequence[object]) -> str:
    """Return the key for a batch handler that is called directly, and not by `App.run`."""
    first = message_of(messages[0]) if messages else None
    position = None if first is None else first.position
    return f"{position}+{len(messages)}"


def _inputs_of(key: Callable[..., Any], signature: inspect.Signature, origin: str) -> list[str]:
    """Return the handler's parameters that a key function takes by name.

    The list is empty if the function has one parameter with a name of its own. It then gets the
    handler's first argument.
    """
    try:
        parameters = signature_of(key).parameters
        names = [name for name, each in parameters.items() if each.kind is not each.VAR_KEYWORD]
    except TypeError, ValueError:  # a builtin such as `str`
        return []
    require(names, f"{origin}: the key function must take an argument, or all keys would be equal")
    # A default of the function's own binds a value, as in `lambda order, tenant=tenant: ...`.
    names[1:] = [
        name
        for name in names[1:]
        if name in signature.parameters or parameters[name].default is inspect.Parameter.empty
    ]
    if len(names) == 1 and names[0] not in signature.parameters:
        return []
    for name in names:
        require_parameter(name, signature, f"{origin}: the key function")
    return names


def _decode(value: bytes) -> str:
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.hex()
