"""Finding and removing the idempotency records of given keys.

A missing record proves nothing: it may have expired, and a topic without `key=` keeps only offsets.
So no answer here says that a key was never processed.

A stored key is text, so 7 and "7" are one key. A composite key is a JSON array of such texts.
"""

import datetime as dt
import itertools
import json
import re
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import partial
from uuid import UUID

from bson import MaxKey, MinKey
from pymongo import DeleteOne
from pymongo.errors import EncryptionError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry._base.steps import Steps
from saferetry._base.validation import extra, require
from saferetry._client.driver.types import AnyCollection, Document
from saferetry._client.retry.client_state import state_of
from saferetry._handlers.idempotency.store import COLLECTION, CREATED_FIELD
from saferetry._handlers.identity.call import COPY_FIELD, DELIVERY_FIELD
from saferetry._handlers.identity.keys import composite_key
from saferetry._values.serialization import VERBATIM_CODEC
from saferetry._worker.consumer.keys import ORIGIN_FIELD
from saferetry._worker.consumer.offsets.choice import AmbiguousOffsetError, choose_offset, was_left
from saferetry._worker.consumer.offsets.letter_state import RedriveState
from saferetry._worker.consumer.offsets.store import offsets_collection, progress_of
from saferetry._worker.kafka.origins import parse_origin
from saferetry._worker.registry import Registry

_MAX_SPELLINGS = 64
# As Python and mongosh print them.
_WRAPPED = re.compile(r"""(?:ObjectId|UUID)\(['"](.*)['"]\)""")
_OBJECT_ID = re.compile(r"[0-9a-fA-F]{24}")


class KeyState(StrEnum):
    """What is known about a key."""

    COMPLETED = "completed"
    # The stored offset is beyond the message, whether it was processed, has failed or was skipped.
    PASSED = "passed"
    # The message went to the dead letters, and has not taken effect.
    FAILED = "failed"
    REDRIVEN = "redriven"
    # The consumer has yet to deliver the message.
    PENDING = "pending"
    UNKNOWN = "unknown"


@dataclass(frozen=True, slots=True)
class StoredRecord:
    """A document that keeps a call from running again."""

    document: Document

    @property
    def handler(self) -> str:
        """The name that it is stored under."""
        return str(self.document["_id"]["handler"])

    @property
    def key(self) -> str:
        """The key as it is stored."""
        return str(self.document["_id"]["key"])

    @property
    def created(self) -> dt.datetime | None:
        """When the call was made. Releases 0.2 and 0.3 did not store that."""
        return self._date(CREATED_FIELD)

    @property
    def expires(self) -> dt.datetime | None:
        """When the TTL index removes it, if the document says so."""
        return self._date("expires")

    @property
    def origin(self) -> str | None:
        """The position of the message that has used a topic's key."""
        return self.document.get(ORIGIN_FIELD)

    @property
    def if_unchanged(self) -> Document:
        """The filter that matches it, unless a later call's record has replaced it."""
        return {field: self.document.get(field) for field in ("_id", CREATED_FIELD, "expires")}

    def _date(self, field: str) -> dt.datetime | None:
        value = self.document.get(field)
        return value.replace(tzinfo=dt.UTC) if isinstance(value, dt.datetime) else None


@dataclass(frozen=True, slots=True)
class Answer:
    """What the database says about one key.

    Attributes:
        key: as the operator gave it.
        state: the conclusion.
        records: more than one if subclasses share the key.
        remarks: sentences on what the conclusion rests on, and what it leaves open.
        declined: the records of messages whose calls only read, and left the key unused.
    """

    key: str
    state: KeyState
    records: Sequence[StoredRecord]
    remarks: Sequence[str]
    declined: Sequence[StoredRecord] = ()


class RecordFinder:
    """Looks up the keys of one handler. Records are read by `_id`, never with a scan.

    Args:
        app: the app's name.
        registry: its handlers and stores.
        name: the handler's name, or "Subclass.name" for a method's calls on that subclass. For a
            topic with `key=`, it may also be the name of its keys.
    """

    def __init__(self, app: str, registry: Registry, name: str) -> None:
        self._app = app
        self._registry = registry
        self._name = name
        handlers = registry.handlers
        # None if it has been removed, or is in a module that the app's does not import.
        self._handler = handlers.get(name) or handlers.get(name.rpartition(".")[2])
        topics = [
            topic
            for topic in registry.topics
            if topic.handler is self._handler
            or (topic.keys is not None and name in (topic.handler.name, topic.keys.name))
        ]
        if self._handler is None and topics:
            self._handler = topics[0].handler
        self._topics = [topic.name for topic in topics]
        self._topic_keys = [topic.keys for topic in topics if topic.keys is not None]
        self._client = registry.records.client
        self._database = registry.records.database
        self._records = self._client[self._database].get_collection(
            COLLECTION,
            codec_options=VERBATIM_CODEC,
            read_concern=ReadConcern("majority"),
            read_preference=ReadPreference.PRIMARY,
            write_concern=WriteConcern("majority"),
        )
        self._known_names: list[str] | None = None

    @property
    def keeps_only_offsets(self) -> bool:
        """Whether it is the handler of a topic without `key=`."""
        return bool(self._topics) and not self._topic_keys

    def keys_in(self, words: Sequence[str]) -> Steps[list[str]]:
        """Return the keys that a command's arguments name.

        Raises:
            ConfigurationError: there is no such handler, or it cannot have such keys.
        """
        yield from self._names()
        paths = None if self._handler is None else self._handler.key_rule.composite_paths
        # A topic's composite key may be given as several arguments. That does not apply if the
        # handler has several topics, whose keys may have different parts, or if the arguments are
        # positions such as orders/0/42, each of which names a message by itself.
        if len(self._topic_keys) == 1 and not all(map(parse_origin, words)):
            paths = self._topic_keys[0].rule.composite_paths
        keys = _keys_in(words, paths)
        if paths is None and len(keys) > 1:  # a key function may return a tuple
            joint = composite_key(words)
            if (yield from self._records_of([joint])):
                return [joint]
        return keys

    def look_up(self, keys: Sequence[str]) -> Steps[list[Answer]]:
        """Return an answer for each key. They share their queries, so pass a few hundred."""
        found = yield from self._records_of(keys)
        answers = []
        for key in keys:
            answer = yield from self._answer(key, found.get(key, []))
            answers.append(answer)
        return answers

    def delete(self, records: Sequence[StoredRecord]) -> Steps[int]:
        """Remove the records that no later call's has replaced, and return how many those are."""
        deletes = [DeleteOne(record.if_unchanged) for record in records]
        result = yield partial(self._records.bulk_write, deletes, ordered=False)
        return int(result.deleted_count)

    def _names(self) -> Steps[list[str]]:
        """Return the names under which the handler has records: its own, and its subclasses'."""
        if self._known_names is None:
            self._known_names = yield from self._find_names()
        return self._known_names

    def _find_names(self) -> Steps[list[str]]:
        stored = yield from self._stored_names()
        of_topics = [keys.name for keys in self._topic_keys]
        known = sorted({*stored, *self._registry.handlers, *of_topics})
        require(
            self._name in known,
            f"App {self._app!r} has no handler {self._name!r}, and no records of one. "
            f"Its handlers are: {', '.join(known) or 'none'}",
        )
        of_subclasses = [
            name
            for name in stored
            if name.endswith(f".{self._name}") and name not in self._registry.handlers
        ]
        is_method = self._handler is not None and _may_be_method(self._handler.function)
        return list(dict.fromkeys([self._name, *of_topics, *(of_subclasses if is_method else ())]))

    def _stored_names(self) -> Steps[list[str]]:
        """Return the handlers that have records, skipping from one to the next in the index."""
        names: list[str] = []
        while True:
            bounds = {
                "$gt": {
                    "app": self._app,
                    "handler": names[-1] if names else MinKey(),
                    "key": MaxKey(),
                },
                "$lt": {"app": self._app, "handler": MaxKey()},
            }
            query = {"_id": bounds}
            first = yield partial(self._records.find_one, query, ["_id"], sort=[("_id", 1)])
            if first is None:
                return names
            names.append(first["_id"]["handler"])

    def _records_of(self, keys: Sequence[str]) -> Steps[dict[str, list[StoredRecord]]]:
        """Return, for the keys that have any, the records of the first spelling that is stored."""
        names = yield from self._names()
        found: dict[str, list[StoredRecord]] = {}
        for spellings in itertools.zip_longest(*map(_spellings_of, keys)):
            wanted = {
                key: spelling
                for key, spelling in zip(keys, spellings, strict=True)
                if spelling is not None and key not in found
            }
            ids = [
                {"app": self._app, "handler": name, "key": spelling}
                for spelling in dict.fromkeys(wanted.values())
                for name in sorted(names)
            ]
            if not ids:
                break
            # The `_id` of a declined message's record has a further field, and follows the key's.
            ranges = [{"$gte": each, "$lt": {**each, DELIVERY_FIELD: MaxKey()}} for each in ids]
            by_spelling = defaultdict(list)
            for record in (yield from _find(self._records, ranges)):
                by_spelling[record.key].append(record)
            found |= {key: by_spelling[each] for key, each in wanted.items() if by_spelling[each]}
        return found

    def _answer(self, key: str, stored: Sequence[StoredRecord]) -> Steps[Answer]:
        records = [each for each in stored if DELIVERY_FIELD not in each.document["_id"]]
        declined = [each for each in stored if DELIVERY_FIELD in each.document["_id"]]
        state, remarks = yield from self._conclude(key, records)
        if declined:
            remarks.append(
                f"Kafka messages whose calls only read, and left the key unused: {len(declined)}. "
                "A redelivery of those is skipped."
            )
        return Answer(key, state, records, remarks, declined)

    def _conclude(
        self, key: str, records: Sequence[StoredRecord]
    ) -> Steps[tuple[KeyState, list[str]]]:
        if any(COPY_FIELD not in record.document for record in records):
            has_fallback = self._handler is not None and self._handler.on_failure is not None
            remark = "The call has succeeded, or its on_failure has dealt with its failure."
            return KeyState.COMPLETED, [remark] if has_fallback else []
        if records:
            return KeyState.UNKNOWN, [
                "Cannot tell: this is a copy, for release 0.2, of a record with another key."
            ]
        position = parse_origin(key)
        if self.keeps_only_offsets or (position is not None and position.topic in self._topics):
            state, remark = yield from self._conclude_from_offsets(key)
            return state, [remark]
        return KeyState.UNKNOWN, list(self._reasons_for_no_record())

    def _reasons_for_no_record(self) -> Iterator[str]:
        handler = self._handler
        if handler is None or handler.keep_days is None:
            retention = f"SAFERETRY_KEEP_DAYS is {state_of(self._client).settings.keep_days}"
        else:
            retention = f"keep_days is {handler.keep_days}"
        if self._topic_keys:
            cause = "If a message had this key, it is still to be processed or has failed"
        else:
            cause = "If there was a call, it has failed or changed nothing"
        yield (
            f"Cannot tell: the database {self._database} has no record. {cause}, or else its "
            f"record was forgotten or has expired ({retention} here, and applies only to new "
            "records)."
        )
        if handler is None or not _may_be_method(handler.function):
            return
        if handler.key_rule.takes_first_parameter:
            yield (
                "Release 0.2 did not pass a method's object to the key function, so its records "
                "have a key without the object's part, and may still refuse or skip the call."
            )

    def _conclude_from_offsets(self, key: str) -> Steps[tuple[KeyState, str]]:
        position = parse_origin(key)
        if position is None or position.topic not in self._topics:
            return KeyState.UNKNOWN, (
                "Cannot tell: the handler of a topic keeps offsets, and no record of each message. "
                f"Give a message's position, as in {self._topics[0]}/0/42, or look for its key "
                "with `saferetry dead-letters list --key`."
            )
        topic, partition, offset = position
        query = {
            **progress_of(self._app, topic),
            "_id.partition": partition,
            "next": {"$exists": True},
        }
        offsets = offsets_collection(self._client, self._database)
        documents = yield lambda: offsets.find(query).to_list()
        try:
            document = choose_offset(documents)
        except AmbiguousOffsetError:
            return KeyState.UNKNOWN, "Cannot tell: several topics have had this name."
        if document is None:
            return KeyState.UNKNOWN, "Cannot tell: no offset is stored for this partition."
        if any(map(was_left, documents)):
            return KeyState.UNKNOWN, (
                "Cannot tell: the app has consumed this topic on several Kafka clusters, whose "
                "offsets may differ."
            )
        stored = document["next"]
        if offset < stored:
            origin = f"{topic}/{partition}/{offset}"
            owes_letter = document.get("dead") == offset
            return (yield from self._conclude_passed(origin, stored, owes_letter=owes_letter))
        if any(target <= offset for target in document.get("replays", ())):
            return KeyState.UNKNOWN, (
                f"Cannot tell: the consumer is at offset {stored} and will deliver the message, "
                "but may have done so before a seek."
            )
        return KeyState.PENDING, f"The consumer is at offset {stored}, and has yet to process it."

    def _conclude_passed(
        self, origin: str, next_offset: int, *, owes_letter: bool
    ) -> Steps[tuple[KeyState, str]]:
        with extra("kafka"):
            from saferetry._worker.consumer.processing.redrive_record import (  # noqa: PLC0415 - optional
                RedriveRecords,
            )

        fate = yield from RedriveRecords(self._client, self._database, self._app).fate_of(origin)
        if fate is RedriveState.WAITING:
            return KeyState.FAILED, (
                "It went to the dead letters, and has not taken effect. For the reason, give "
                f"{origin} to `saferetry dead-letters show`."
            )
        if fate is RedriveState.DISCARDED:
            return KeyState.FAILED, "It went to the dead letters, and has been discarded."
        if fate is RedriveState.REDRIVEN:
            return KeyState.REDRIVEN, "It went to the dead letters, and has since taken effect."
        if owes_letter:
            return KeyState.FAILED, "It has not taken effect, and its letter is still to be sent."
        duplicate = "was a duplicate or " if self._topic_keys else ""
        return KeyState.PASSED, (
            f"The consumer is at offset {next_offset}. The message has taken effect, unless it "
            f"{duplicate}went to on_failure, a seek dropped it, it precedes the app's first start, "
            "or `saferetry dead-letters list` has it."
        )


def _find(collection: AnyCollection, ranges: Sequence[Document]) -> Steps[list[StoredRecord]]:
    """Return the records in these ranges of `_id`, in the order of their handlers."""
    find = partial(collection.find, {"$or": [{"_id": each} for each in ranges]})
    try:
        documents = yield find().to_list
    except EncryptionError:  # a record must remain removable once its result's data key is gone
        if len(ranges) > 1:  # the other records keep their results
            records = []
            for each in ranges:
                records += yield from _find(collection, [each])
            return records
        fields = [CREATED_FIELD, "expires", COPY_FIELD, ORIGIN_FIELD]
        documents = yield find(projection=fields).to_list
    return sorted(map(StoredRecord, documents), key=lambda record: record.handler)


def _may_be_method(function: object) -> bool:
    owner = getattr(function, "__qualname__", "").rpartition(".")[0]
    return bool(owner) and not owner.endswith("<locals>")


def _keys_in(words: Sequence[str], paths: Sequence[str] | None) -> list[str]:
    """Return the keys that a command's arguments name.

    Args:
        words: a key each, or else the parts of one composite key.
        paths: the handler's `key=`, if that is a tuple.

    Raises:
        ConfigurationError: the handler cannot have such keys.
    """
    for word in words:
        require(word, "a key cannot be empty")
        require(not re.search("[\ud800-\udfff]", word), "give a key that is not UTF-8 as hex")
    if paths is None or all(len(_parts_of(word) or ()) == len(paths) for word in words):
        return list(dict.fromkeys(words))
    require(
        len(words) == len(paths),
        f"this handler's key has {len(paths)} parts ({', '.join(paths)}): give one argument for "
        "each part, or each key as a JSON array",
    )
    return [composite_key(words)]


def _spellings_of(key: str) -> list[str]:
    """Return the stored keys that a typed one may mean, the most literal first."""
    spellings = [key]
    if parts := _parts_of(key):
        combinations = itertools.product(*map(_spellings_of, parts))
        spellings += map(composite_key, itertools.islice(combinations, _MAX_SPELLINGS))
    wrapped = _WRAPPED.fullmatch(key)
    bare = wrapped[1] if wrapped else key
    if _OBJECT_ID.fullmatch(bare):
        spellings.append(bare.lower())
    with suppress(ValueError):
        spellings.append(str(UUID(bare)))
    return list(dict.fromkeys(spellings))


def _parts_of(key: str) -> list[str] | None:
    """Return the parts of a key that is written as a JSON array, or else None."""
    try:
        parts = json.loads(key)
        if isinstance(parts, list) and parts:
            texts = [each if isinstance(each, str) else json.dumps(each) for each in parts]
            "".join(texts).encode()  # JSON can spell a lone surrogate, which no key contains
            return texts
    except ValueError, RecursionError:
        pass
    return None
