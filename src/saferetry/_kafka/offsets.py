"""Consumer offsets, stored in the app's database in the collection `saferetry_progress`.

    {_id: {app, topic, id: <topic ID>, partition}, next: <offset>, dead: <offset>, cluster: <ID>}

The transaction that holds a message's writes also advances `next`, with a compare-and-set against
the value that this consumer last read. Writes are therefore committed once and in offset order,
even if several consumers believe that they own the partition.

In this package, the *stored* offset is the one in MongoDB, and the *committed* offset is the
consumer group's in Kafka.
"""

from __future__ import annotations

from pymongo.errors import DuplicateKeyError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry._driver.types import AnyClient, AnyCollection, AnySession, in_session
from saferetry._idempotency.model import AlreadyCompletedError, CompletionStore
from saferetry._identity.call import CallIdentity
from saferetry._steps import Steps
from saferetry.errors import SafeRetryError

COLLECTION = "saferetry_progress"


class OffsetMovedError(AlreadyCompletedError):
    """A partition's stored offset has changed since this consumer read it.

    The messages below the new offset count as processed, and no others do.
    """


def offsets_collection(client: AnyClient, database: str) -> AnyCollection:
    """Return the offsets collection, with majority concerns so that failovers roll nothing back."""
    return client[database].get_collection(
        COLLECTION,
        read_concern=ReadConcern("majority"),
        read_preference=ReadPreference.PRIMARY,
        write_concern=WriteConcern("majority"),
    )


class OffsetStore(CompletionStore):
    """The stored offset of one partition. For messages, it takes the place of idempotency records.

    Attributes:
        topic_id: Changes when a topic is deleted and recreated. Empty if the broker reports none.
        next_offset: The first unprocessed offset, as last read or written. None if MongoDB has no
            offset for the partition.
        pending_dead_letter: The offset of a failed message below `next_offset` that may not have
            reached the dead-letter topic yet.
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
        self._collection = collection
        self._cluster_id = cluster_id
        self._id = {"app": app, "topic": topic, "id": topic_id, "partition": partition}

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}"

    def load(self) -> Steps[None]:
        """Read `next_offset` and `pending_dead_letter` from MongoDB."""
        document = (yield lambda: self._collection.find_one({"_id": self._id})) or {}
        self.next_offset = document.get("next")
        pending = document.get("dead")
        if pending is not None and pending >= self.next_offset:
            # The offset was rewound, so the failed message will be processed again.
            pending = None
        self.pending_dead_letter = pending

    def check_unchanged(self, session: AnySession | None = None) -> Steps[None]:
        """Check that MongoDB still holds `next_offset`; in the session's transaction, if given.

        Raises:
            OffsetMovedError: The stored offset has changed.
        """
        document = yield lambda: self._collection.find_one({"_id": self._id}, session=session)
        if (document or {}).get("next") != self.next_offset:
            raise OffsetMovedError

    def find(self, _identity: CallIdentity, /, session: AnySession | None = None) -> Steps[None]:
        """Tell the executor that a batch is still unprocessed, by returning no stored result.

        Raises:
            OffsetMovedError: The stored offset has changed, so the batch is out of date.
        """
        yield from self.check_unchanged(session)

    def save(self, _identity: CallIdentity, /, result: int, session: AnySession) -> Steps[None]:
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
        query = {"_id": self._id, "next": expected}
        fields = {"next": offset, "cluster": self._cluster_id}
        if pending_dead_letter is None:
            update = {"$set": fields, "$unset": {"dead": ""}}
        else:
            update = {"$set": {**fields, "dead": pending_dead_letter}}

        try:
            result = yield lambda: self._collection.update_one(
                query, update, upsert=is_new, **in_session(session)
            )
        except DuplicateKeyError:
            raise OffsetMovedError from None
        if not result.matched_count and result.upserted_id is None:
            raise OffsetMovedError

        if session is None:
            self.next_offset = offset
            self.pending_dead_letter = pending_dead_letter

    def overwrite(self, offset: int) -> Steps[None]:
        """Store an offset unconditionally, at an operator's request."""
        update = {"$set": {"next": offset, "cluster": self._cluster_id}}
        yield lambda: self._collection.update_one({"_id": self._id}, update, upsert=True)

    def find_other_cluster(self) -> Steps[str | None]:
        """Return the ID of another cluster on which this app has consumed a topic of this name."""
        query = {
            "_id.app": self.app,
            "_id.topic": self.topic,
            "cluster": {"$exists": True, "$ne": self._cluster_id},
        }
        document = yield lambda: self._collection.find_one(query)
        return None if document is None else str(document["cluster"])

    def missing_offset_error(self, processed_up_to: int) -> SafeRetryError:
        """Return the error for a partition that has been consumed but has no stored offset."""
        return SafeRetryError(
            f"{self}: {self.app} has processed messages up to offset {processed_up_to}, but this "
            "database has no stored offset. Either it was lost, or the consumer group belongs to "
            "another database. If this is the right database, set the offset with "
            f"`saferetry replay {self.app} {self.topic}`"
        )
