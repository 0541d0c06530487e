"""Consumer offsets, stored in the app's database in the collection `saferetry_progress`.

    {_id: {app, topic, id: <topic ID>, partition}, next: <offset>, dead: <offset>, cluster: <ID>,
     epoch: {next: <offset>, leader: <leader epoch>}, partitions: <count at the first start>,
     last: {next: <offset>, offset: <of the last message before it>, timestamp: <its timestamp>},
     refused: <a Refusal>, replays: [<each offset that `saferetry seek` has set>],
     rewound_at: <the date of the latest seek backwards>}

`epoch` and `last` repeat the offset that they belong to, because an earlier release may have
changed `next` without them.

The transaction that holds a message's writes also advances `next`, with a compare-and-set against
the value that this consumer last read. Writes are therefore committed once and in offset order,
even if several consumers believe that they own the partition.

In the consumer, the *stored* offset is the one in MongoDB, and the *committed* offset is the
consumer group's in Kafka.

Leader epochs (KIP-320) and landmarks tell an offset from the same offset in a truncated log.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from bson import MaxKey
from pymongo import ReturnDocument, UpdateOne
from pymongo.errors import DuplicateKeyError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry._base import own_collections
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient, AnyCollection, AnySession, in_session
from saferetry._engine.attempt.model import AlreadyCompletedError, Completion
from saferetry._engine.transaction.durability import linearizable
from saferetry._values.serialization import VERBATIM_CODEC
from saferetry._worker.consumer.offsets.landmark import Landmark, LandmarkHistory
from saferetry._worker.consumer.offsets.missing import MissingOffset, lost_offset
from saferetry._worker.consumer.offsets.refusal import Fence, Refusal, stored_refusal
from saferetry._worker.consumer.offsets.waits import MongoDBWait
from saferetry._worker.kafka.messages import offset_of
from saferetry.errors import SafeRetryError

if TYPE_CHECKING:
    from confluent_kafka import Message

COLLECTION = own_collections.PROGRESS.name
# What a broker without topic IDs reports: nothing, or the zero UUID.
UNKNOWN_TOPIC_IDS = frozenset({"", "AAAAAAAAAAAAAAAAAAAAAA"})

_UNFENCED = {"refused.fence": {"$exists": False}}

Document = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class LogPosition:
    """The next offset to read, and the leader epoch of the record before it, if that is known."""

    offset: int
    epoch: int | None = None

    def is_contradicted_by(self, message: Message) -> bool:
        """Return whether a message before this position has a later epoch, and so is a new one."""
        epoch = message.leader_epoch()
        if offset_of(message) >= self.offset or self.epoch is None:
            return False
        return epoch is not None and epoch > self.epoch


class EpochHistory:
    """The epochs of the positions that fetching has passed. One thread records, and any reads."""

    def __init__(self) -> None:
        self._offsets: dict[int, range] = {}

    def record(self, position: LogPosition) -> None:
        """Add a position that follows all those recorded so far."""
        if position.epoch is not None:
            known = self._offsets.get(position.epoch)
            first = position.offset if known is None else known.start
            self._offsets[position.epoch] = range(first, position.offset + 1)

    def epoch_at(self, offset: int) -> int | None:
        """Return the epoch of the record before `offset`, or None if it has not been fetched."""
        for epoch, offsets in self._offsets.copy().items():
            if offset in offsets:
                return epoch
        return None


class OffsetMovedError(AlreadyCompletedError):
    """A partition's stored offset has changed since this consumer read it.

    The messages below the new offset count as processed, and no others do.
    """


def offsets_collection(client: AnyClient, database: str) -> AnyCollection:
    """Return the offsets collection, with majority concerns so that failovers roll nothing back."""
    return client[database].get_collection(
        COLLECTION,
        codec_options=VERBATIM_CODEC,
        read_concern=ReadConcern("majority"),
        read_preference=ReadPreference.PRIMARY,
        write_concern=WriteConcern("majority"),
    )


def progress_of(app: str, topic: str | None = None) -> Document:
    """Return the filter for the offsets and streaks of an app, or of one of its topics.

    It is a range of whole IDs, because a filter on `_id.app` cannot use the index.
    """
    first = {"app": app} if topic is None else {"app": app, "topic": topic}
    return {"_id": {"$gte": first, "$lt": {**first, "rest": MaxKey()}}}


class OffsetStore(Completion):
    """The stored offset of one partition. For messages, it takes the place of idempotency records.

    Attributes:
        topic_id: Changes when a topic is deleted and recreated.
        next_offset: The first unprocessed offset, as last read or written. None if MongoDB has no
            offset for the partition.
        pending_dead_letter: The offset of a failed message below `next_offset` that may not have
            reached the dead-letter topic yet.
        loaded_position: The offset and its leader epoch, as last read.
        loaded_landmark: The last message before that offset, if it is known.
        refusal: Why the offset must not be used until a seek, as last read.
        seeks: Each offset that an operator has set, as last read.
        was_recreated: Whether the partition also has an offset under another topic ID.
        follows_loop: Whether the application's own loop has consumed the recreated topic before
            the worker's first start on it, as last read.
        is_assigned: Whether the group has assigned the partition, so that it may have had another
            owner. That is not so in a test that feeds messages to a handler.
        starts_at_foreign_commit: Whether that assignment is the partition's first, and the group's
            offset in Kafka came from a tool or another kind of consumer.
        epochs: Provides the leader epoch to store with a new offset.
        landmarks: Provides the landmark to store with it.
        partition_count: The size of the topic, which is stored with a partition's first offset.
        wait: The lookup of `seems_complete`, while it is in flight.
        plain_write: The write of `advance` outside a transaction, while it is in flight.
    """

    def __init__(
        self,
        collection: AnyCollection,
        cluster_id: str,
        app: str,
        topic: str,
        topic_id: str,
        partition: int,
    ) -> None:
        self.app = app
        self.topic = topic
        self.topic_id = topic_id
        self.partition = partition
        self.next_offset: int | None = None
        self.pending_dead_letter: int | None = None
        self.loaded_position = LogPosition(0)
        self.loaded_landmark: Landmark | None = None
        self.refusal: Refusal | None = None
        self.seeks: list[int] = []
        self.was_recreated = False
        self.follows_loop = False
        self.is_assigned = False
        self.starts_at_foreign_commit = False
        self.epochs = EpochHistory()
        self.landmarks = LandmarkHistory()
        self.partition_count = 0
        self.wait: MongoDBWait | None = None
        self.plain_write: MongoDBWait | None = None
        self._collection = collection
        self._cluster_id = cluster_id
        self._id = {"app": app, "topic": topic, "id": topic_id, "partition": partition}

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}"

    @property
    def was_sought(self) -> bool:
        """Whether an operator has ever set the offset, as last read."""
        return bool(self.seeks)

    @property
    def fence(self) -> Fence | None:
        """The unfinished repair of the partition, as last read."""
        return None if self.refusal is None else self.refusal.fence

    @property
    def records(self) -> AnyCollection:
        """The app's idempotency records, which are read like its offsets."""
        offsets = self._collection
        return offsets.database.get_collection(
            own_collections.RECORDS.name,
            codec_options=offsets.codec_options,
            read_concern=offsets.read_concern,
            read_preference=offsets.read_preference,
        )

    def load(self) -> Steps[None]:
        """Read the offset from MongoDB.

        Raises:
            SafeRetryError: It has disappeared, or is refused.
        """
        document = yield lambda: self._collection.find_one({"_id": self._id})
        self.read(document or {})
        self.check_not_refused()

    def read(self, document: Document) -> None:
        """Take the offset from the partition's document.

        Raises:
            SafeRetryError: It has disappeared. `next_offset` is kept, so that no later write
                recreates the document and hides the loss.
        """
        if "next" not in document:
            if self.next_offset is not None:
                lost = lost_offset(self.app, str(self), self.next_offset, was_added=False)
                raise self.missing_offset_error(lost)
            return
        self.next_offset = document["next"]
        epoch = document.get("epoch", {})
        leader = epoch["leader"] if epoch.get("next") == self.next_offset else None
        self.loaded_position = LogPosition(document["next"], leader)
        last = document.get("last", {})
        is_current = last.get("next") == self.next_offset
        self.loaded_landmark = Landmark(last["offset"], last["timestamp"]) if is_current else None
        self.refusal = stored_refusal(document)
        self.seeks = document.get("replays", [])
        self.follows_loop = "after_loop" in document
        pending = document.get("dead")
        if pending is not None and pending >= self.next_offset:
            # The offset was rewound, so the failed message will be processed again.
            pending = None
        self.pending_dead_letter = pending

    def check_not_refused(self) -> None:
        """Raise `SafeRetryError` if the offset, as last read, needs a seek."""
        if self.refusal is not None:
            raise self.refusal_error(self.refusal)

    def check_unchanged(self, session: AnySession | None = None) -> Steps[None]:
        """Check that MongoDB still holds `next_offset`; in the session's transaction, if given.

        Raises:
            OffsetMovedError: The stored offset has changed.
        """
        yield from self._check_unchanged_in(self._collection, session)

    def _check_unchanged_in(
        self, collection: AnyCollection, session: AnySession | None
    ) -> Steps[None]:
        document = yield lambda: collection.find_one({"_id": self._id}, session=session)
        if (document or {}).get("next") != self.next_offset or "refused" in (document or {}):
            raise OffsetMovedError

    def find(self, session: AnySession | None = None) -> Steps[None]:
        """Tell the executor that a batch is still unprocessed, by returning no stored result.

        Raises:
            OffsetMovedError: The stored offset has changed, so the batch is out of date.
        """
        yield from self.check_unchanged(session)

    def seems_complete(self) -> Steps[bool]:
        """Look the offset up between two statements, and show that the handler waits for that."""
        self.wait = MongoDBWait.begin()
        try:
            return (yield from super().seems_complete())
        finally:
            self.wait = None

    def find_linearizable(self) -> Steps[None]:
        """Like `find`, but wait for a commit that is under way."""
        yield from self._check_unchanged_in(linearizable(self._collection), None)

    def save(self, result: int, session: AnySession, /) -> Steps[None]:
        """Advance the offset to a batch's `result` as part of the batch's transaction.

        Raises:
            OffsetMovedError: The stored offset has changed.
        """
        yield from self.advance(result, session=session)

    def advance(
        self,
        offset: int,
        *,
        pending_dead_letter: int | None = None,
        session: AnySession | None = None,
    ) -> Steps[None]:
        """Store a new offset, provided that MongoDB still holds `next_offset`.

        Args:
            offset: The first unprocessed offset.
            pending_dead_letter: The offset of a message that has yet to be dead-lettered. Any
                earlier one counts as delivered.
            session: The transaction to write in. Since it may still abort, the caller must set
                `next_offset` after the commit.

        Raises:
            OffsetMovedError: The stored offset has changed.
        """
        is_new = self.next_offset is None
        expected = {"$exists": False} if is_new else self.next_offset
        query = {"_id": self._id, "next": expected, "refused": {"$exists": False}}
        fields: dict[str, object] = {"next": offset, "cluster": self._cluster_id}
        if (epoch := self.epochs.epoch_at(offset)) is not None:
            fields["epoch"] = {"next": offset, "leader": epoch}
        if (last := self.landmarks.before(offset)) is not None:
            fields["last"] = {"next": offset, "offset": last.offset, "timestamp": last.timestamp}
        if pending_dead_letter is None:
            update = {"$set": fields, "$unset": {"dead": ""}}
        else:
            update = {"$set": {**fields, "dead": pending_dead_letter}}

        if session is None:
            self.plain_write = MongoDBWait.begin()
        try:
            result = yield lambda: self._collection.update_one(
                query, update, upsert=is_new, **in_session(session)
            )
        except DuplicateKeyError:
            raise OffsetMovedError from None
        finally:
            self.plain_write = None
        if not result.matched_count and result.upserted_id is None:
            raise OffsetMovedError

        if session is None:
            self.next_offset = offset
            self.pending_dead_letter = pending_dead_letter

    def refuse(self, offset: int, refusal: Refusal) -> Steps[None]:
        """Stop every consumer of the partition until a seek, if it is still at this offset."""
        query = {"_id": self._id, "next": offset, **_UNFENCED}
        update = {"$set": {"refused": refusal.as_document()}}
        yield lambda: self._collection.update_one(query, update)

    def overwrite(self, offset: int) -> Steps[None]:
        """Store an operator's offset, wherever consumers have got to.

        Raises:
            SafeRetryError: A repair of the partition is unfinished.
        """
        query, update = {"_id": self._id, **_UNFENCED}, self._seek_update(offset)
        try:
            yield lambda: self._collection.update_one(query, update, upsert=True)
        except DuplicateKeyError:
            yield from self._check_unfenced()
            yield from self.overwrite(offset)  # a worker has just stored its first offset

    def move_forward(self, offset: int) -> Steps[bool]:
        """Store an operator's offset unless a consumer has passed it; return whether it has not.

        Raises:
            SafeRetryError: A repair of the partition is unfinished.
        """
        query = {"_id": self._id, "next": {"$lte": offset}} | _UNFENCED
        result = yield lambda: self._collection.update_one(query, self._seek_update(offset))
        if not result.matched_count:
            yield from self._check_unfenced()
        return bool(result.matched_count)

    def fenced_seek(self, offset: int, fence: Fence) -> UpdateOne:
        """Return the write that begins a repair, if the offset is still as it was read."""
        query = {
            "_id": self._id,
            "next": self.next_offset,
            "replays": self.seeks or {"$exists": False},
            "refused": {"$exists": False},
        }
        update = self._seek_update(offset)
        update["$set"]["refused"] = Refusal(fence=fence).as_document()
        del update["$unset"]["refused"]
        return UpdateOne(query, update)

    def use_of_fence(self, repair: str) -> UpdateOne:
        """Return a write with which a transaction commits only while this repair's fence stands."""
        query = {"_id": self._id, "refused.fence.id": repair}
        return UpdateOne(query, {"$inc": {"refused.fence.pages": 1}})

    def lifting_of_fence(self, repair: str) -> UpdateOne:
        """Return the write that ends this repair, so that consumers can go on."""
        return UpdateOne({"_id": self._id, "refused.fence.id": repair}, {"$unset": {"refused": ""}})

    def _check_unfenced(self) -> Steps[None]:
        document = yield lambda: self._collection.find_one({"_id": self._id})
        refusal = stored_refusal(document or {})
        if refusal is not None and refusal.fence is not None:
            raise self.refusal_error(refusal)

    def _seek_update(self, offset: int) -> dict[str, dict[str, object]]:
        update: dict[str, dict[str, object]] = {
            "$set": {"next": offset, "cluster": self._cluster_id},
            "$unset": {"epoch": "", "last": "", "refused": ""},
            "$push": {"replays": offset},
            "$setOnInsert": {"partitions": self.partition_count},
        }
        if self.next_offset is not None and offset < self.next_offset:
            update["$currentDate"] = {"rewound_at": True}
        return update

    def creation(self, offset: int) -> UpdateOne:
        """Return the write that stores the partition's first offset, unless it has one."""
        fields = {"next": offset, "cluster": self._cluster_id, "partitions": self.partition_count}
        # Stored, because the worker's commits replace the loop's before it has passed all records.
        # A commit of 0 is a tool's reset, and shows no loop.
        if self.was_recreated and self.starts_at_foreign_commit and offset > 0:
            fields["after_loop"] = True
        return UpdateOne({"_id": self._id}, {"$setOnInsert": fields}, upsert=True)

    def adopt(self, unknown_id: str) -> Steps[None]:
        """Take over the offset that was stored before a broker upgrade gave the topic an ID.

        Renaming the old field fences any consumer that still uses it. Each step can be repeated.
        """
        former = yield lambda: self._collection.find_one_and_update(
            {"_id": {**self._id, "id": unknown_id}},
            {"$rename": {"next": "final"}},
            return_document=ReturnDocument.AFTER,
        )
        if former is not None:
            fields = {name: value for name, value in former.items() if name not in ("_id", "final")}
            update = {"$setOnInsert": {**fields, "next": former["final"]}}
            yield lambda: self._collection.update_one({"_id": self._id}, update, upsert=True)
        document = yield lambda: self._collection.find_one({"_id": self._id})
        self.read(document or {})

    def seek_command(self, start: str) -> str:
        """Return the command that sets this offset, for error messages."""
        options = f"--partition {self.partition} --from {start}"
        return f"`saferetry seek {self.app} {self.topic} {options}`"

    def refusal_error(self, refusal: Refusal) -> SafeRetryError:
        """Return the error that explains a refusal, and names the command that ends it."""
        finding = refusal.finding(str(self), self.next_offset)
        if refusal.fence is None:
            command = self.seek_command(refusal.resume_at)
        else:
            command = f"`saferetry seek {self.app} {self.topic} --forget-keys`"
        return SafeRetryError(f"{finding}. {refusal.advice}: {command}")

    def missing_offset_error(self, missing: MissingOffset) -> SafeRetryError:
        """Return the error that explains a missing offset, and names the commands that set one."""
        seeks = (f"{seek.advice}: {self.seek_command(seek.start)}" for seek in missing.seeks)
        return SafeRetryError(". ".join([missing.finding, *seeks]))


def skip_command(topic: str, partition: int, offset: int) -> str:
    """Return the command that gets a partition past a message, for error messages."""
    return f"`saferetry skip MODULE:APP {topic} --partition {partition} --through {offset}`"
