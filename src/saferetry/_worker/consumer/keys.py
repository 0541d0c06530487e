"""The `key=` of a topic: the record that a message would leave, and whether it repeats another.

docs/contributing/stored-formats.md#idempotency-records describes the fields.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from uuid import NIL

from saferetry._base.blame import UnusableValueError
from saferetry._base.signatures import signature_of
from saferetry._client.driver.types import Document
from saferetry._error_details import free_of_data
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._handlers.identity.argument_paths import ArgumentPath
from saferetry._handlers.identity.fingerprint import TIMESTAMP_FIELD
from saferetry._handlers.identity.header_key import HeaderKey
from saferetry._handlers.identity.keys import Key, KeyRule, composite_key
from saferetry._worker.consumer.decoding import Decoder, Passing
from saferetry._worker.consumer.key_content import CONTENT_FIELDS, ContentRule, is_copy
from saferetry._worker.consumer.key_options import Same, check_fit
from saferetry._worker.consumer.key_paths import DefaultedKeys, check_key_path, check_path
from saferetry._worker.consumer.key_types import check_key_type
from saferetry._worker.kafka.messages import origin_of
from saferetry.errors import KeyReusedError

if TYPE_CHECKING:
    from confluent_kafka import Message

ORIGIN_FIELD = "origin"
COMPARED_FIELDS = (ORIGIN_FIELD, TIMESTAMP_FIELD, *CONTENT_FIELDS)

_MAX_KEY_LENGTH = 1000  # characters; the keys of a batch go into one query
# What Go, .NET and others send for a UUID that was never set. As 16 bytes, it may be the number 0.
_NIL_UUID_TEXTS = (str(NIL), NIL.hex)
_NIL_UUID_KEYS = frozenset({*_NIL_UUID_TEXTS, *(composite_key([x]) for x in _NIL_UUID_TEXTS)})


@dataclass(slots=True)
class Claim:
    """A message's idempotency key, and the record that it leaves if it takes effect."""

    key: str
    record: dict[str, Any]


class TopicKeys:
    """The options `key`, `same` and `name` of `@app.topic`, which describes them.

    Args:
        topic: The topic's name.
        handler: The topic's handler.
        decoder: The topic's decoder, if it has one.
        key: The paths, the function or the header from which a message gets its idempotency key.
        same: The paths or the function that select what a duplicate must repeat.
        name: The name under which the keys are stored, or None for the topic's.
        records: Returns the app's store, which changes with its client.

    Attributes:
        name: Takes the place of the handler's name in the records.
        has_default_name: Whether that is the topic's name only because the option was omitted.
        rule: Derives the key.
        is_in_header: Whether the key is known even if the payload cannot be decoded.
        records: As above.

    Raises:
        ConfigurationError: An option does not fit the handler.
    """

    def __init__(
        self,
        topic: str,
        handler: Handler,
        decoder: Decoder | None,
        *,
        key: Key,
        same: Same,
        name: str | None,
        records: Callable[[], RecordStore],
    ) -> None:
        passing = Passing.MESSAGE if decoder is None else decoder.passing
        check_fit(handler, passing, key, same)
        origin = handler.origin
        signature = signature_of(handler.function)
        # Only the first parameter gets an argument. Any other would give all messages one key.
        signature = signature.replace(parameters=[*signature.parameters.values()][:1])
        self.name = name or topic
        self.has_default_name = name is None
        self.rule = KeyRule(key, signature, origin)
        self.is_in_header = isinstance(key, HeaderKey)
        self.records = records
        selection = (
            same if callable(same) else [ArgumentPath(x, signature, origin, "same") for x in same]
        )
        annotation = Any if decoder is None else decoder.annotation
        for path in self.rule.paths:
            check_key_path(path, annotation, f"{origin}: key")
            if decoder is not None and (schema := decoder.core_schema) is not None:
                check_key_type(path, schema, f"{origin}: key")
        for path in () if callable(selection) else selection:
            check_path(path, annotation, f"{origin}: same")
        self._content = ContentRule(selection, origin, takes_messages=passing is Passing.MESSAGE)
        self._origin = origin
        self._function = f"topic {topic}"
        self._parameter = parameter = handler.first_parameter
        self._defaulted = DefaultedKeys(
            self.rule.paths, annotation, origin, lambda value: self.rule.key_of({parameter: value})
        )

    def claim_of(self, app: str, message: Message, argument: object) -> Claim:
        """Derive the key of a message, for which the handler would get `argument`.

        Raises:
            TypeError: The key is missing or empty, or has an unsupported type.
            UnusableValueError: It is too long.
            Exception: The key function has raised it.
        """
        key = self.rule.key_of({self._parameter: message if self.is_in_header else argument})
        self._defaulted.check(argument, key)
        if len(key) > _MAX_KEY_LENGTH:
            problem = (
                f"{self._origin}: the idempotency key has {len(key):,} characters, and a topic's "
                f"limit is {_MAX_KEY_LENGTH:,}: use an ID, or a SHA-256 of what identifies the work"
            )
            raise free_of_data(UnusableValueError(problem))
        origin = origin_of(message)
        record: dict[str, Any] = {
            "_id": {"app": app, "handler": self.name, "key": key},
            ORIGIN_FIELD: origin,
        }
        if self.has_default_name:  # `@app.once` then notices if it has this name by chance
            record["function"] = self._function
        if key == origin:  # a recreated topic uses its positions again
            record[TIMESTAMP_FIELD] = message.timestamp()[1]
        self._content.add_copy_hashes(record, message)
        return Claim(key, record)

    def describe(self, claim: Claim, argument: object) -> None:
        """Add what `same` selects to a claim, and raise if that cannot be compared."""
        self._content.add_value_hashes(claim.record, argument)

    def check_duplicate(self, claim: Claim, first: Document) -> None:
        """Compare a message with the record of the first one that had its key.

        Raises:
            KeyReusedError: The message is other work.
        """
        if problem := self._explain_reuse(claim.record, first):
            raise free_of_data(KeyReusedError(f"{self._origin}: {problem}"))

    def _explain_reuse(self, record: Document, first: Document) -> str | None:
        timestamp = record.get(TIMESTAMP_FIELD)
        if timestamp is not None and first.get(TIMESTAMP_FIELD, timestamp) != timestamp:
            return (
                "this message's key is its position, and another message was processed there. If "
                "the topic was recreated, give it a new name=..., which forgets its completed work"
            )
        if ORIGIN_FIELD not in first:  # it counts as done if the topic has asked for that name
            return self._explain_namesake() if self.has_default_name else None
        if record["_id"]["key"] in _NIL_UUID_KEYS and not is_copy(record, first):
            return (
                "this message's idempotency key is the nil UUID, which usually means that its "
                f"producer has set no ID, and the message at {first[ORIGIN_FIELD]} had it too, "
                "with other content. If this one is new work, it needs an ID of its own"
            )
        if (difference := self._content.difference(record, first)) is None:
            return None
        return (
            f"the message at {first[ORIGIN_FIELD]} had this idempotency key and {difference}. If "
            "this one is new work, it needs an ID of its own. If key= was wrong, correct it and "
            "also set a new name=..., because old and new keys can collide. If it is a duplicate, "
            "it is done: discard it, and leave what differs out of same="
        )

    def _explain_namesake(self) -> str:
        return (
            f"an @app.once function called {self.name!r}, like the topic, has used this "
            f"idempotency key. If it did this topic's work, pass name={self.name!r}. Otherwise "
            "give the topic another name=..., which forgets its completed work"
        )
