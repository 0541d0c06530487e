"""The fingerprint of a call's arguments, which detects a key that is reused for other work."""

import contextlib
import hashlib
import inspect
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Any

from saferetry._base.validation import require
from saferetry._client.driver.topology import namespace_of
from saferetry._client.driver.types import Document
from saferetry._handlers.identity.argument_paths import ArgumentPath, is_path
from saferetry._handlers.identity.canonical import encode, encode_message, too_deep
from saferetry._handlers.identity.comparable import EXTENDED_CODEC
from saferetry._handlers.identity.details import ArgumentDetails
from saferetry._handlers.identity.guessable import PASSWORD
from saferetry._handlers.identity.invented_keys import with_invented_keys
from saferetry._handlers.identity.keys import Key, batch_key, paths_of
from saferetry._handlers.identity.messages import MessageIdentity, holds_messages, message_of
from saferetry._handlers.identity.paths import Path
from saferetry._handlers.identity.receivers import namespaces_held_by
from saferetry._handlers.identity.values import equals_default
from saferetry._values.models import is_model
from saferetry._values.sentinels import is_sentinel
from saferetry._values.serialization import SCALAR_TYPES, STANDARD_CODEC
from saferetry.errors import ConfigurationError

MESSAGE_FIELD = "message"
TIMESTAMP_FIELD = "timestamp"


@dataclass(slots=True)
class Fingerprint:
    """The hashes of a call's arguments. Two calls match in their exact or their normal form.

    Attributes:
        digest: version 1, the SHA-256 of the compared arguments in canonical BSON.
        details: what that leaves out.
        normal: the same for the normal form, if that may differ from the exact one.
        may_be_stored_as_incomparable: whether a record of this call may hold `incomparable()`.
            Release 0.17 stored that for `on_failure` if a path in `same=` led through a sentinel.
        needs_stretching: whether these hashes would give a secret away if they were stored.
        stretched: what a new record gets in their place, once that has been computed.
    """

    digest: bytes
    details: ArgumentDetails
    normal: Fingerprint | None = None
    may_be_stored_as_incomparable: bool = False
    needs_stretching: bool = False
    stretched: Document | None = None

    def as_document(self) -> dict[str, Any]:
        """Return what is stored besides the digest."""
        document: dict[str, Any] = self.details.as_document()
        if self.normal is not None:
            document["normal"] = {"digest": self.normal.digest, **self.normal.as_document()}
        return document

    def matches(self, own: Document, stored: Document) -> bool:
        """Return whether this call repeats another one.

        Args:
            own: this fingerprint's `digest` beside its details, stretched if the other one is.
            stored: the same of the other call.
        """
        if own["digest"] == stored["digest"] and self.details.matches(own, stored):
            return True
        own, stored = own.get("normal", own), stored.get("normal", stored)
        normal = self.normal or self
        return own["digest"] == stored["digest"] and normal.details.matches(own, stored)


@dataclass(slots=True)
class MessageMark:
    """Tells the message at a position from one that a recreated topic has there.

    Attributes:
        digest: the hash of the message, unless `same=` leaves it out.
        timestamp: its timestamp, which no deserializer can change, if it has one.
    """

    digest: bytes | None
    timestamp: int | None

    def as_fields(self) -> dict[str, object]:
        """Return the fields of the message's record."""
        fields: dict[str, object] = {}
        if self.digest is not None:
            fields[MESSAGE_FIELD] = self.digest
        if self.timestamp is not None:
            fields[TIMESTAMP_FIELD] = self.timestamp
        return fields


def incomparable() -> Fingerprint:
    """Return the fingerprint for arguments that have none. No call that has one matches it."""
    return Fingerprint(hashlib.sha256(b"incomparable").digest(), ArgumentDetails(normal=False))


class FingerprintRule:
    """The `same=` option of a handler: what must be equal in a repeated call.

    Args:
        same: the parameters and paths to compare, or None for all parameters.
        key: the handler's `key=` option.
        signature: the handler's signature.
        origin: the handler's name for error messages.

    Attributes:
        paths: the entries of the option that lead into a parameter.

    Raises:
        ConfigurationError: the option does not fit the signature.
    """

    def __init__(
        self, same: Sequence[str] | None, key: Key, signature: inspect.Signature, origin: str
    ) -> None:
        require(
            same is None or (isinstance(same, list | tuple) and all(map(is_path, same))),
            f'{origin}: same takes names or paths, as in same=("amount",) or ("order.cents",)',
        )
        entries = [ArgumentPath(each, signature, origin, "same") for each in same or ()]
        self.paths = [each for each in entries if each.steps]
        self._same = same
        self._key = key
        self._key_paths = paths_of(key)
        self._origin = origin
        self._parameters = signature.parameters
        self._listed_defaults = {
            each.parameter: default
            for each in entries
            if not each.steps
            and is_comparable(default := signature.parameters[each.parameter].default)
        }
        self._sentinel_defaults = {
            name: each.default
            for name, each in signature.parameters.items()
            if is_sentinel(each.default)
        }

    def values_at_paths(self, arguments: Mapping[str, Any]) -> dict[str, object]:
        """Return the value at each of `paths`, which is then compared like an argument.

        Raises:
            UnusableValueError: an argument has nothing at its path.
        """
        values = {}
        for path in self.paths:
            argument = self._argument_for(path, arguments)
            if argument is not inspect.Parameter.empty:
                values[path.text] = path.compared_in(argument)
        return values

    def leads_through_sentinel(
        self, arguments: Mapping[str, Any], values_at_paths: Mapping[str, object]
    ) -> bool:
        """Return whether one of `paths` has met a sentinel before its end."""
        return any(
            path.leads_through_sentinel(self._argument_for(path, arguments))
            for path in self.paths
            if is_sentinel(values_at_paths.get(path.text))
        )

    def _argument_for(self, path: ArgumentPath, arguments: Mapping[str, Any]) -> object:
        return arguments.get(path.parameter, self._parameters[path.parameter].default)

    def fingerprint_of(self, arguments: Mapping[str, Any]) -> Fingerprint:
        """Return the fingerprint of a call.

        Raises:
            ConfigurationError: an argument cannot be encoded. The message names it.
        """
        fingerprint = self._hash(arguments, normal=False)
        if fingerprint.details.has_normal_form or self._listed_defaults.keys() - arguments.keys():
            fingerprint.normal = self._hash({**self._listed_defaults, **arguments}, normal=True)
        normal = fingerprint.normal or fingerprint  # it may have a default that the call omits
        if secrets := fingerprint.details.secrets or normal.details.secrets:
            fingerprint.needs_stretching = not self._are_in_messages(secrets, arguments)
        return fingerprint

    def _are_in_messages(self, secrets: Iterable[bytes], arguments: Mapping[str, Any]) -> bool:
        """Return whether all secrets were decoded from a compared message, as by a framework.

        The message's own hashes show them in any case, so a slow one would only hold up a consumer.
        """
        messages = (message_of(value) for name, value in arguments.items() if self.compares(name))
        payloads = [each.value for each in messages if each and isinstance(each.value, bytes)]
        return all(any(secret in payload for payload in payloads) for secret in secrets)

    def mark_of(self, name: str, message: MessageIdentity) -> MessageMark:
        """Describe the message in this parameter by itself.

        Unlike the fingerprint, the result does not depend on the parameter's name, so the single
        and the batch form of a handler agree on it.
        """
        timestamp = message.timestamp
        return MessageMark(
            message_digest(message) if self.compares(name) else None,
            timestamp if type(timestamp) is int else None,
        )

    def compares(self, name: str) -> bool:
        """Return whether the option includes this parameter."""
        return self._same is None or name in self._same

    def leads_into(self, name: str) -> bool:
        """Return whether the option has a path into this parameter."""
        return any(path.parameter == name for path in self.paths)

    def models_around_paths(self, arguments: Mapping[str, Any]) -> list[object]:
        """Return the models in the arguments that a path leads into, if those are plain data."""
        if not self.paths:
            return []
        models = []
        for name, value in arguments.items():
            if self.leads_into(name) and not holds_messages(value):
                details = ArgumentDetails(normal=True)
                # It may be a service, which other threads change while it is read.
                with contextlib.suppress(Exception):
                    details.add((name,), value)
                    # BSON's error prints the object, for which an ORM may run a query.
                    if details.models:
                        encode(name, value, normal=True)  # raises unless it is plain data
                        models += details.models
        return models

    def compares_implicitly(self, name: str, value: object) -> bool:
        """Return whether an argument is compared only because the handler has no `same=`."""
        return self._same is None and self._is_compared(name, value)

    def renamed(self, names: Mapping[str, str]) -> FingerprintRule:
        """Return the rule of a handler without `key=` whose parameters have these other names."""
        parameters = [
            each.replace(name=names.get(name, name)) for name, each in self._parameters.items()
        ]
        same = None if self._same is None else [names.get(name, name) for name in self._same]
        return FingerprintRule(same, None, inspect.Signature(parameters), self._origin)

    def _hash(self, arguments: Mapping[str, Any], *, normal: bool) -> Fingerprint:
        digest = hashlib.sha256()
        details = ArgumentDetails(normal=normal)
        for name in filter(self.compares, sorted(arguments)):
            value = with_invented_keys(arguments[name])
            try:
                if self._is_compared(name, value):
                    content = _message_content(value)
                    # A single message that needs the extended codec must fail here. The handler
                    # then falls back to `message_digest`, which is the hash in existing records.
                    is_message = content is not value and not isinstance(value, list)
                    details.codec = codec = STANDARD_CODEC if is_message else EXTENDED_CODEC
                    digest.update(encode(name, content, normal=normal, codec=codec))
                    self._add_compared(details, name, value)
                    if PASSWORD in name.lower() and content is value:
                        details.add_password(value)
                elif type(value) not in SCALAR_TYPES:
                    self._add_omitted(details, name, value)
            except RecursionError:
                raise too_deep(name) from None
        return Fingerprint(digest.digest(), details)

    def _add_compared(self, details: ArgumentDetails, name: str, value: object) -> None:
        if isinstance(value, list) and value and message_of(value[0]):
            for index, item in enumerate(value):
                self._add_argument(details, (name, str(index)), item)
        elif type(value) not in SCALAR_TYPES:
            self._add_argument(details, (name,), value)

    def _add_omitted(self, details: ArgumentDetails, name: str, value: object) -> None:
        """Add what matters of the key, or of an argument that `==` takes for its default."""
        details.codec = STANDARD_CODEC
        if name in self._key_paths:
            _add_key_message(details, name, value)
        elif is_model(value) and not equals_default(value, self._parameters[name].default):
            with contextlib.suppress(ConfigurationError):
                details.add_whole((name,), value)

    def _add_argument(self, details: ArgumentDetails, path: Path, value: object) -> None:
        message = message_of(value)
        if message is None:
            details.add(path, value)
            return
        known_secrets = len(details.secrets)
        details.add(path, message.content)
        details.add_whole((*path, "envelope"), message.envelope)
        del details.secrets[known_secrets:]  # a message's hashes are never stretched
        # Under a key of the user's, a copy at another position is a producer's duplicate.
        if self._key is batch_key:
            details.add_whole((*path, "position"), message.position)

    def requires_same_databases(self, instance: object) -> bool:
        """Return whether other databases are an error, and not only cause for a warning.

        A list in `same=` is all that must be equal: an object may have a database for each month.
        """
        return instance is not None and not self._same

    def databases_of(self, instance: object, arguments: Mapping[str, Any]) -> tuple[str, ...]:
        """Return the databases that a method's object refers to; each tenant may have its own."""
        namespaces: Iterable[str | None] = ()
        if self.requires_same_databases(instance):
            namespaces = map(namespace_of, getattr(instance, "__dict__", {}).values())
        elif instance is not None:
            namespaces = namespaces_held_by(instance)
        elif "self" in arguments and not self.compares("self"):
            namespaces = namespaces_held_by(arguments["self"])
        return tuple({namespace.partition(".")[0] for namespace in namespaces if namespace})

    def _is_compared(self, name: str, value: object) -> bool:
        if name in self._key_paths:
            return False  # compared already, as text
        if self._same is not None:
            # Such a default is in no fingerprint, so passing it must be like omitting it.
            defaults = self._sentinel_defaults
            return name in self._same and not (name in defaults and value is defaults[name])
        parameter = self._parameters[name]
        if parameter.kind in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL):
            return bool(value)
        return parameter.default is parameter.empty or not _is_equal(value, parameter.default)


def _add_key_message(details: ArgumentDetails, name: str, value: object) -> None:
    """Add a message that `key=` names. Its position is used again if the topic is recreated."""
    if message := message_of(value):
        known_secrets = len(details.secrets)
        for field, content in (message.content | message.envelope).items():
            # A deserializer may have made it an object, and added the time of receipt.
            if not is_model(content):
                with contextlib.suppress(ConfigurationError):
                    details.add_whole((name, field), content)
        del details.secrets[known_secrets:]  # a message's hashes are never stretched


def message_digest(message: MessageIdentity) -> bytes:
    """Return the hash of a message, without what a deserializer has made incomparable."""
    try:
        encoded = encode_message(message)
    except ConfigurationError:
        fields = message.content | message.envelope
        # In a list, each field is as deep as it is in the message.
        comparable = {name: value for name, value in fields.items() if is_comparable([value])}
        encoded = encode("message", comparable, normal=True)
    return hashlib.sha256(encoded).digest()


def is_comparable(value: object) -> bool:
    """Return whether a value has a fingerprint, which a service does not.

    Nor do the kinds that need `EXTENDED_CODEC`: the callers have always left those out.
    """
    try:
        ArgumentDetails(normal=True).add_whole(("default",), value)
    except ConfigurationError:
        return False
    return True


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
