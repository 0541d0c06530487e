"""Which failed messages have taken effect after all, stored in the collection `saferetry_redriven`.

    {_id: {app, origin: "topic/partition/offset", digest}, replays: <count>, at: <date>,
     discarded: true, letter: <"topic/partition/offset" of its latest letter>,
     corrected: <the SHA-256 of a value that was redriven in place of its own>}

A letter does not prove that its message is still unprocessed, because the consumer may have got it
again. The proof is `replays`, which the consumer sets before it sends the letter: how many seeks
had covered the message by then. Another seek outdates it, and an earlier backup lacks it.

The transaction that holds a message's writes also sets `at`. The documents never expire, because
a dead-letter topic may keep its letters forever.

Discarding sets `at` too, which fences a concurrent redrive. Only a failure after a seek backwards
clears it, as `offsets/rewinds.py` explains.
"""

import hashlib
from collections import defaultdict
from collections.abc import Mapping, Sequence
from typing import NamedTuple, cast

import bson
from bson import MaxKey
from confluent_kafka import Message
from pymongo import IndexModel, UpdateOne

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient, Document
from saferetry._engine.attempt.setup import add_optional_index
from saferetry._worker.consumer.offsets import letter_state, rewinds
from saferetry._worker.consumer.offsets.letter_state import RedriveState
from saferetry._worker.consumer.offsets.store import offsets_collection, progress_of
from saferetry._worker.kafka.messages import headers_of, origin_of
from saferetry._worker.kafka.origins import Origin, parse_origin

_CREATE = {"$setOnInsert": {"at": None}}


class Fate(NamedTuple):
    """What has become of a failed message."""

    state: RedriveState
    corrected: str | None  # the hash of the value that has taken effect in place of its own


class RedriveRecords:
    """The records of one app's failed messages. It reads the states of many at once.

    Attributes:
        app: The app's name.
        collection: Has the same majority concerns as the offsets.
    """

    def __init__(self, client: AnyClient, database: str, app: str) -> None:
        self.app = app
        self._offsets = offsets_collection(client, database)
        self.collection = letter_state.redriven_collection(client, database)

    def of(self, message: Message) -> RedriveRecord:
        """Return a message's record, which need not be stored yet."""
        origin = origin_of(message)
        content = [origin, message.key(), message.value(), headers_of(message)]
        digest = hashlib.sha256(bson.encode({"message": content})).hexdigest()
        return RedriveRecord(self, origin, digest)

    def prepare_to_resolve(self) -> Steps[None]:
        """Add the index by which a scan passes over the messages that have been dealt with."""
        yield from add_optional_index(self.collection, IndexModel(letter_state.UNRESOLVED_INDEX))

    def states(self, records: Sequence[RedriveRecord]) -> Steps[list[RedriveState]]:
        """Return the state of each message, with two queries for all."""
        return [fate.state for fate in (yield from self.fates(records))]

    def fates(self, records: Sequence[RedriveRecord]) -> Steps[list[Fate]]:
        """Return what has become of each message, with two queries for all."""
        query = {"_id": {"$in": [record.id for record in records]}}
        found = yield lambda: self.collection.find(query, batch_size=len(records) + 1).to_list()
        documents = {document["_id"]["digest"]: document for document in found}
        offsets = yield from self.read_offsets(records)
        fates = []
        for record in records:
            document = documents.get(record.digest, {})
            state = record.state_from(document, offsets[record.partition])
            fates.append(Fate(state, document.get("corrected")))
        return fates

    def fate_of(self, origin: str) -> Steps[RedriveState | None]:
        """Return whether the message at an origin is waiting, redriven or discarded, if known."""
        first, last = ({"app": self.app, "origin": origin, "digest": end} for end in ("", MaxKey()))
        query = {"_id": {"$gte": first, "$lt": last}}
        documents = yield lambda: self.collection.find(query).to_list()
        if len(documents) != 1:  # several if the topic was recreated
            return None
        record = RedriveRecord(self, origin, documents[0]["_id"]["digest"])
        offsets = (yield from self.read_offsets([record]))[record.partition]
        # A seek delivers a message again, even one that has been discarded.
        if record.state_from({**documents[0], "at": None}, offsets) is not RedriveState.WAITING:
            return None
        return record.state_from(documents[0], offsets)

    def create(self, records: Sequence[RedriveRecord]) -> Steps[None]:
        """Store the records that are missing, so that they can be marked."""
        creations = [UpdateOne({"_id": each.id}, _CREATE, upsert=True) for each in records]
        yield lambda: self.collection.bulk_write(creations, ordered=False)

    def discard(self, records: Sequence[RedriveRecord]) -> Steps[int]:
        """Give up the messages that have not taken effect, and return how many those are."""
        yield from self.create(records)
        update = {"$currentDate": {"at": True}, "$set": {"discarded": True}}
        updates = [UpdateOne({"_id": each.id, "at": None}, update) for each in records]
        result = yield lambda: self.collection.bulk_write(updates, ordered=False)
        return int(result.modified_count)

    def read_offsets(
        self, records: Sequence[RedriveRecord]
    ) -> Steps[Mapping[tuple[str, int], list[Document]]]:
        """Return the stored offsets of the messages' partitions."""
        if not records:
            return {}
        # Under any topic ID, because a letter can outlive its topic.
        topics = {record.partition[0] for record in records}
        query = {
            "$or": [progress_of(self.app, topic) for topic in topics],
            "_id.partition": {"$in": list({record.partition[1] for record in records})},
            "next": {"$exists": True},
        }
        documents = yield lambda: self._offsets.find(query).to_list()
        offsets = defaultdict(list)
        for document in documents:
            offsets[document["_id"]["topic"], document["_id"]["partition"]].append(document)
        return offsets


class RedriveRecord:
    """The record of one failed message. `RedriveMarks` lets the message take effect.

    Attributes:
        origin: The message's "topic/partition/offset".
        partition: Its topic and the number of its partition.
        offset: Its offset.
        digest: Identifies the message. It covers the content, because a recreated topic reuses
            offsets, but not the timestamp, which can differ between copies of a letter.
        id: The `_id` of the document.
    """

    def __init__(self, records: RedriveRecords, origin: str, digest: str) -> None:
        topic, partition, offset = cast("Origin", parse_origin(origin))
        self.origin = origin
        self.partition = (topic, partition)
        self.offset = offset
        self.digest = digest
        self.id = {"app": records.app, "origin": origin, "digest": digest}
        self._records = records
        self._collection = records.collection

    def note_failure(self) -> Steps[None]:
        """Record that the latest delivery has failed, if this is still the pending dead letter."""
        offsets = (yield from self._records.read_offsets([self]))[self.partition]
        if letter_state.is_unsent(self.offset, offsets):
            yield from self._reopen(offsets)
            update = {
                "$max": {"replays": letter_state.count_seeks(self.offset, offsets)},
                **_CREATE,
            }
            yield lambda: self._collection.update_one({"_id": self.id}, update, upsert=True)

    def reopen(self) -> Steps[None]:
        """Forget a redrive if a seek backwards has followed it, and the message has then failed."""
        yield from self._reopen((yield from self._records.read_offsets([self]))[self.partition])

    def _reopen(self, offsets: list[Document]) -> Steps[None]:
        if (outdated := rewinds.outdated_redrive(self.offset, offsets)) is not None:
            seeks = letter_state.count_seeks(self.offset, offsets)
            update = {"$set": {"at": None, "replays": seeks}, "$unset": {"corrected": ""}}
            yield lambda: self._collection.update_one({"_id": self.id, **outdated}, update)

    def note_letter(self, origin: str) -> Steps[None]:
        """Record where Kafka has put the letter, so that the start of that log shows its loss."""
        yield lambda: self._collection.update_one({"_id": self.id}, {"$set": {"letter": origin}})

    def state_from(self, document: Document, offsets: list[Document]) -> RedriveState:
        """Return the state, given the record's document and the offsets that were read after it."""
        return letter_state.state_of(self.offset, document, offsets)
