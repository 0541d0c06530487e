"""How far each partition is, kept in MongoDB beside the data: `saferetry_progress`.

    {_id: {app, topic, id: <topic id>, partition}, next: <offset>, dead: <offset>, cluster}
    {_id: {app, topic}, row: <how many messages have failed in a row>}

The transaction that holds a message's effects also moves `next`, and only from where this consumer has read it. So effects
are committed in the order of offsets, each once, whoever believes that the partition is theirs.
"""

from __future__ import annotations

from functools import partial
from typing import Any

from pymongo.errors import DuplicateKeyError
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry._steps import Steps
from saferetry.errors import SafeRetryError
from saferetry.records.entries import AlreadyDoneError, Record

COLLECTION = "saferetry_progress"


class MovedError(AlreadyDoneError):
    """Somebody else has moved a partition's progress: what is below it is done, all else is not."""


def collection_of(client: Any, database: str) -> Any:
    """Return the collection, read and written so that no failover takes anything back."""
    return client[database].get_collection(
        COLLECTION,
        read_concern=ReadConcern("majority"),
        read_preference=ReadPreference.PRIMARY,
        write_concern=WriteConcern("majority"),
    )


class Progress:
    """The progress of one partition, where its messages are remembered: see `records.once`.

    Attributes:
        topic_id: changes when a topic is deleted and made anew; empty where the broker tells none.
        next: the first offset that is not done, as read last; None: nothing is known of the partition.
        dead: a message below it that was given up and may not have reached the dead letters.
    """

    def __init__(
        self, collection: Any, cluster: str, app: str, topic: str, topic_id: str, partition: int
    ) -> None:
        self.app, self.topic, self.topic_id, self.partition = app, topic, topic_id, partition
        self.next: int | None = None
        self.dead: int | None = None
        self._collection, self._cluster = collection, cluster
        self._id = {"app": app, "topic": topic, "id": topic_id, "partition": partition}

    def __str__(self) -> str:
        return f"{self.topic}/{self.partition}"

    def read(self) -> Steps[None]:
        """Read what is known of the partition."""
        known = (yield lambda: self._collection.find_one({"_id": self._id})) or {}
        self.next, dead = known.get("next"), known.get("dead")
        self.dead = None if dead is None or dead >= self.next else dead  # a replay does it again

    def find(self, _record: Record | None = None, session: Any = None) -> Steps[None]:
        """See whether the progress is where it was, for everybody or as a transaction sees it.

        Raises:
            MovedError: it is not.
        """
        known = (yield lambda: self._collection.find_one({"_id": self._id}, session=session)) or {}
        if known.get("next") != self.next:
            raise MovedError

    def enter(self, _record: Record, result: int, session: Any) -> Steps[None]:
        """Move the progress as part of a transaction; who commits it notes that in `next`."""
        yield from self.move(result, session=session)

    def move(self, to: int, *, dead: int | None = None, session: Any = None) -> Steps[None]:
        """Set `next`, if it still is where it was read.

        Args:
            to: the new value.
            dead: a message below it that has yet to reach the dead letters; an earlier one has.
            session: see `enter`.

        Raises:
            MovedError: it is elsewhere.
        """
        old = {"_id": self._id, "next": {"$exists": False} if self.next is None else self.next}
        new = {"next": to, "cluster": self._cluster}
        change = (
            {"$set": new, "$unset": {"dead": ""}}
            if dead is None
            else {"$set": {**new, "dead": dead}}
        )
        try:
            result = yield lambda: self._collection.update_one(
                old, change, upsert=self.next is None, session=session
            )
        except DuplicateKeyError:
            raise MovedError from None
        if not result.matched_count and result.upserted_id is None:
            raise MovedError
        if session is None:
            self.next, self.dead = to, dead

    def put(self, to: int) -> Steps[None]:
        """Set `next` by hand, wherever it is."""
        change = {"$set": {"next": to, "cluster": self._cluster}}
        yield lambda: self._collection.update_one({"_id": self._id}, change, upsert=True)

    def lost(self, offset: int) -> SafeRetryError:
        """Return the error for a partition that was done up to an offset, of which this database knows nothing."""
        return SafeRetryError(
            f"{self}: {self.app} has done messages up to {offset}, but this database knows nothing of them: it has lost its "
            "progress, or another one serves this group. If it is the right one, "
            f"`saferetry replay {self.app} {self.topic}` sets where to go on"
        )

    def other_cluster(self) -> Steps[str | None]:
        """Return another Kafka cluster on which this app has read a topic of this name."""
        query = {
            "_id.app": self.app,
            "_id.topic": self.topic,
            "cluster": {"$exists": True, "$ne": self._cluster},
        }
        found = yield lambda: self._collection.find_one(query)
        return found and str(found["cluster"])


class Row:
    """How many messages of a topic have failed in a row, over all its partitions, consumers and restarts."""

    def __init__(self, collection: Any, app: str, topic: str) -> None:
        self._collection, self._id = collection, {"app": app, "topic": topic}
        self._may_be_open = True  # an earlier process may have left one

    def add(self) -> Steps[int]:
        """Count a failure, and return how many there are."""
        self._may_be_open = True
        add = partial(self._collection.find_one_and_update, {"_id": self._id}, {"$inc": {"row": 1}})
        return (yield partial(add, upsert=True, return_document=True))["row"]  # type: ignore[no-any-return]

    def end(self) -> Steps[None]:
        """Note that a message was done."""
        if self._may_be_open:
            yield lambda: self._collection.update_one({"_id": self._id}, {"$set": {"row": 0}})
            self._may_be_open = False
