"""The fingerprint of a call's arguments, which detects a key that is reused for other work."""

from __future__ import annotations

import contextlib
import datetime as dt
import hashlib
import inspect
from collections.abc import Mapping, Sequence
from decimal import Decimal
from enum import Enum
from typing import Any

import bson
from bson import ObjectId
from bson.binary import UuidRepresentation
from bson.codec_options import CodecOptions

from saferetry._driver.topology import namespace_of
from saferetry._identity.details import ArgumentDetails, Path
from saferetry._identity.keys import Key, batch_key, require_parameter
from saferetry._identity.messages import message_of
from saferetry._serialization import SCALAR_TYPES, UNENCODABLE, describe_type
from saferetry._validation import require
from saferetry.errors import ConfigurationError

_CODEC: CodecOptions[dict[str, Any]] = CodecOptions(uuid_representation=UuidRepresentation.STANDARD)


class FingerprintRule:
    """The `same=` option of a handler: what must be equal in a repeated call.

    Args:
        same: the parameters to compare, or None for all of them.
        key: the handler's `key=` option.
        signature: the handler's signature.
        origin: the handler's name for error messages.

    Raises:
        ConfigurationError: the option does not fit the signature.
    """

    def __init__(
        self, same: Sequence[str] | None, key: Key, signature: inspect.Signature, origin: str
    ) -> None:
        require(
            same is None or isinstance(same, list | tuple),
            f'{origin}: same takes names, as in same=("amount",)',
        )
        for name in same or ():
            require_parameter(name, signature, f"{origin}: same")
        self._same = same
        self._key = key
        self._parameters = signature.parameters

    def fingerprint_of(self, arguments: Mapping[str, Any]) -> bytes:
        """Return version 1: the SHA-256 of the compared arguments in canonical BSON.

        Raises:
            ConfigurationError: an argument cannot be encoded. The message names it.
        """
        digest = hashlib.sha256()
        for name in sorted(arguments):
            if self._is_compared(name, arguments[name]):
                digest.update(_encode(name, _message_content(arguments[name])))
        return digest.digest()

    def details_of(self, arguments: Mapping[str, Any]) -> ArgumentDetails:
        """Return version 2, for arguments that `fingerprint_of` has accepted."""
        details = ArgumentDetails(_encode)
        for name, value in arguments.items():
            if type(value) in SCALAR_TYPES:
                continue
            if not self._is_compared(name, value):
                if name == self._key and (self._same is None or name in self._same):
                    _add_key_message(details, name, value)
            elif isinstance(value, list) and value and message_of(value[0]):
                for index, item in enumerate(value):
                    self._add_argument(details, (name, str(index)), item)
            else:
                self._add_argument(details, (name,), value)
        return details

    def _add_argument(self, details: ArgumentDetails, path: Path, value: object) -> None:
        message = message_of(value)
        if message is None:
            details.add(path, value)
            return
        details.add(path, message.content)
        details.add_whole((*path, "envelope"), message.envelope)
        # Under a key of the user's, a copy at another position is a producer's duplicate.
        if self._key is batch_key:
            details.add_whole((*path, "position"), message.position)

    def databases_of(self, instance: object) -> tuple[str, ...]:
        """Return the databases that a method's object refers to; each tenant may have its own."""
        if self._same:
            return ()
        namespaces = map(namespace_of, getattr(instance, "__dict__", {}).values())
        return tuple({namespace.partition(".")[0] for namespace in namespaces if namespace})

    def _is_compared(self, name: str, value: object) -> bool:
        if name == self._key:
            return False  # compared already, as text
        if self._same is not None:
            return name in self._same
        parameter = self._parameters[name]
        if parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
            return bool(value)
        return parameter.default is parameter.empty or not _is_equal(value, parameter.default)


def _add_key_message(details: ArgumentDetails, name: str, value: object) -> None:
    """Add a message that `key=` names. Its position is used again if the topic is recreated."""
    if message := message_of(value):
        for field, content in (message.content | message.envelope).items():
            with contextlib.suppress(ConfigurationError):  # a deserializer has made it an object
                details.add_whole((name, field), content)


def _is_equal(value: object, default: object) -> bool:
    try:
        return value is default or bool(value == default)
    except Exception:  # noqa: BLE001 - an array has no truth value
        return False


def _message_content(value: object) -> object:
    """Replace a Kafka message, or each one in a list, with its content."""
    if isinstance(value, list) and value and message_of(value[0]):
        return [_message_content(each) for each in value]
    message = message_of(value)
    return value if message is None else message.content


def _encode(name: str, value: object) -> bytes:
    try:
        return bson.encode({name: _canonical(value)}, codec_options=_CODEC)
    except UNENCODABLE as exc:
        raise ConfigurationError(
            f"the argument {name!r} is a {describe_type(value, exc)}, which cannot be compared "
            "with that of a repeated call. Decorate the function that writes and pass it plain "
            "values, or list the parameters that must be equal with same=(...)"
        ) from None  # the original message contains the value


def _canonical(value: Any) -> object:
    """Sort keys, unify equal numbers, and convert decimals and dates, which BSON lacks."""
    if type(value) in SCALAR_TYPES and (type(value) is not float or value % 1):
        return value
    if type(value) is dict or isinstance(value, Mapping):
        keys = sorted(value, key=str)
        if isinstance(value.get("_id"), ObjectId):  # PyMongo adds one to a document on insert
            keys = [key for key in keys if key != "_id"]
        return {str(key): _canonical(value[key]) for key in keys}
    if isinstance(value, list | tuple):
        return [_canonical(each) for each in value]
    if isinstance(value, Enum):
        return _canonical(value.value)
    if isinstance(value, Decimal | dt.date) and not isinstance(value, dt.datetime):
        return f"{type(value).__name__} {value}"
    if isinstance(value, int | float) and value % 1 == 0 and abs(value) < 2**63:
        return int(value)
    namespace = namespace_of(value)
    return value if namespace is None else namespace
