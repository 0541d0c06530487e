"""The `same=` of a topic, which tells a producer's duplicate from other work under its key.

Each path has a hash of its own, so that the option can be edited while its records remain: only the
paths that both sides have are compared. The payload's hash lets an identical copy pass in any case.
"""

import hashlib
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

from saferetry._client.driver.types import Document
from saferetry._error_details import free_of_data
from saferetry._handlers.identity.argument_paths import ArgumentPath
from saferetry._handlers.identity.canonical import encode
from saferetry._handlers.identity.comparable import comparable_form
from saferetry._handlers.identity.messages import names_sending
from saferetry._worker.kafka.messages import headers_of
from saferetry.errors import ConfigurationError

if TYPE_CHECKING:
    from confluent_kafka import Message

_PAYLOAD_FIELD = "payload"
_ENVELOPE_FIELD = "envelope"
_SAME_FIELD = "same"
COPY_FIELDS = (_PAYLOAD_FIELD, _ENVELOPE_FIELD)
CONTENT_FIELDS = (*COPY_FIELDS, _SAME_FIELD)

_HASH_BYTES = 16


class _Part(NamedTuple):
    """One entry of the option: its name in a record, its name for a user, and how to get it."""

    field: str
    label: str
    select: Callable[[Any], object]


class ContentRule:
    """Hashes what a duplicate must repeat, and compares those hashes.

    Args:
        same: The option's paths, or its function.
        origin: The handler's name for error messages.
        takes_messages: Whether the handler can see a message's key and headers.
    """

    def __init__(
        self,
        same: Sequence[ArgumentPath] | Callable[[Any], object],
        origin: str,
        *,
        takes_messages: bool,
    ) -> None:
        self._origin = origin
        self._takes_messages = takes_messages
        if callable(same):
            self._parts = [_Part("function", "the result of the function", same)]
        else:
            # A field's name has no dots, and does not change if the parameter is renamed.
            self._parts = [
                _Part("/" + "/".join(path.steps), repr(path.text), path.compared_in)
                for path in same
            ]

    def add_copy_hashes(self, record: dict[str, Any], message: Message) -> None:
        """Add the fields by which an identical copy of a message is recognised."""
        _add_copy_hashes(record, message, with_envelope=self._takes_messages)

    def add_value_hashes(self, record: dict[str, Any], argument: object) -> None:
        """Add the hashes of what the option selects. A tombstone has nothing to select from.

        Raises:
            ConfigurationError: A selected value cannot be compared.
            Exception: The option's function has raised it.
        """
        if not self._parts or record[_PAYLOAD_FIELD] is None:
            return
        hashes = {}
        for field, label, select in self._parts:
            value = select(argument)
            try:
                hashes[field] = _hash(comparable_form(value))
            except ConfigurationError as exc:
                problem = (
                    f"{self._origin}: {label} in same= cannot be compared with that of a "
                    "duplicate. Select plain values, dataclasses or Pydantic models"
                )
                raise free_of_data(type(exc)(problem)) from exc
        record[_SAME_FIELD] = hashes

    def difference(self, record: Document, first: Document) -> str | None:
        """Say how a message differs from the first one with its key, or None if it repeats it."""
        if not self._parts or is_copy(record, first):
            return None
        new, old = record.get(_SAME_FIELD, {}), first.get(_SAME_FIELD, {})
        common = [part for part in self._parts if part.field in new and part.field in old]
        if not common:
            return "other content, and nothing in same= can be compared for both"
        labels = [label for field, label, _ in common if new[field] != old[field]]
        return f"another value for {' and '.join(labels)} in same=" if labels else None


def is_record_of(record: Document, message: Message, correction: str | None = None) -> bool:
    """Return whether a record has the hashes of a message.

    Args:
        record: Has the `COPY_FIELDS` that were stored.
        message: The message in Kafka.
        correction: The SHA-256 of a value that has taken the place of the message's own.
    """
    hashes: dict[str, Any] = {}
    _add_copy_hashes(hashes, message, with_envelope=_ENVELOPE_FIELD in record)
    if correction is not None:
        hashes[_PAYLOAD_FIELD] = bytes.fromhex(correction)[:_HASH_BYTES]
    return is_copy(hashes, record)


def _add_copy_hashes(record: dict[str, Any], message: Message, *, with_envelope: bool) -> None:
    payload = message.value()
    record[_PAYLOAD_FIELD] = None if payload is None else _hash(payload)
    if with_envelope:
        headers = [each for each in headers_of(message) if not _differs_in_a_copy(each)]
        record[_ENVELOPE_FIELD] = _hash(encode("", [message.key(), headers], normal=True))


def _hash(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()[:_HASH_BYTES]


def is_copy(record: Document, first: Document) -> bool:
    """Compare the payloads, and also the Kafka keys and the headers if both records have them."""
    envelopes = {each[_ENVELOPE_FIELD] for each in (record, first) if _ENVELOPE_FIELD in each}
    return len(envelopes) <= 1 and record[_PAYLOAD_FIELD] == first.get(_PAYLOAD_FIELD)


def _differs_in_a_copy(header: tuple[str, bytes | None]) -> bool:
    """Return whether a header names one sending, or is one of those that a dead letter gains."""
    return names_sending(header) or header[0].startswith("saferetry-")
