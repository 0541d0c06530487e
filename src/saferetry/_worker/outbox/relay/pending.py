"""The relay's messages: reading, holding and deleting them, and which topic is next.

One write to hundreds of messages can outlast the socket timeout or the lease, which ends the term.
Its changes so far remain, and the server usually keeps running it. If each new term began that work
again, none might ever finish. So a term writes only what is left of a delete, a hold, a stamping or
a release. It does not stamp the rest of a delete first, because the delete that is still running
would then skip those messages. It completes a release before it sends anything.
"""

import math
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import NamedTuple

from bson import ObjectId
from pymongo import DeleteMany, UpdateMany
from pymongo.read_concern import ReadConcern

from saferetry import events
from saferetry._base import backoff, clock
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnySession, Document, in_session
from saferetry._worker.outbox.relay.lease import Lease
from saferetry._worker.outbox.relay.spans import Place, Span
from saferetry._worker.outbox.store import IS_HELD, IS_UNSENT, OutboxStore

_FIELDS = ("id", "key", "value", "headers")

_MAX_BATCH_SIZE = 500  # of one topic
_CREATION_GRACE = 5.0  # seconds in which a missing topic does not count as blocked
_PAUSE_PER_HELD = 1e-5  # seconds; several times what MongoDB takes to skip a held message


class Leftover(NamedTuple):
    """How far earlier terms have got with a message that is still in the outbox.

    Attributes:
        term: The latest term that has taken charge of it, or 0.
    """

    is_held: bool
    term: int


class PendingMessages:
    """An app's messages in the outbox. Not thread-safe.

    A former relay may wake up and act on what it saw long ago. So no write here changes a message
    that a later term has taken charge of.

    A write that times out keeps what it has changed, and usually goes on running in the server. So
    each write skips the messages that an earlier try has dealt with, even one of another term.

    Args:
        store: The app's outbox.
        lease: Tells the current term.
        session: Causally consistent, so that no read returns what a relay has deleted before.
    """

    def __init__(self, store: OutboxStore, lease: Lease, session: AnySession) -> None:
        self._lease = lease
        self._store = store
        self._app = store.app
        self._session = in_session(session)
        self._collection = store.collection
        # A majority read can return a message without an earlier one: it changes its snapshot when
        # it yields, and does not wait for a prepared cross-shard transaction.
        self._snapshot = self._collection.with_options(read_concern=ReadConcern("snapshot"))

    def topics(self) -> Steps[list[str]]:
        """Return the topics that have messages."""
        with events.suppressed():  # apps that never publish poll too
            return (yield from self._store.topics(**self._session))

    def oldest(self, topic: str, limit: int, *, skip_held: bool = False) -> Steps[list[Document]]:
        """Return a topic's first messages in order, but no more than fit into one reply."""
        query = {"app": self._app, "topic": topic, **(IS_UNSENT if skip_held else {})}
        cursor = self._snapshot.find(query, _FIELDS, **self._session)
        messages: list[Document] = yield cursor.sort("ts").limit(-limit).batch_size(limit).to_list
        return messages

    def leftovers(self, ids: list[ObjectId]) -> Steps[dict[ObjectId, Leftover]]:
        """Return those of these messages that are still in the outbox."""
        cursor = self._collection.find({"_id": {"$in": ids}}, ["held", "term"], **self._session)
        found = yield cursor.batch_size(len(ids) + 1).to_list
        return {each["_id"]: Leftover("held" in each, each.get("term", 0)) for each in found}

    def take_charge(self, ids: list[ObjectId], term: int) -> Steps[None]:
        """Shield messages from the relays before a term."""
        query, update = {"_id": {"$in": ids}}, {"$max": {"term": term}}
        yield lambda: self._collection.update_many(query, update, **self._session)

    def delete(self, ids: list[ObjectId]) -> Steps[None]:
        """Remove messages that have arrived."""
        query = self._ours({"_id": {"$in": ids}})
        yield lambda: self._collection.delete_many(query, **self._session)

    def hold(self, spans: Mapping[Span, list[ObjectId]]) -> Steps[None]:
        """Note where Kafka has put committed messages that readers cannot see yet."""
        updates = []
        for span, ids in spans.items():
            held = {"partition": span.place.partition, "first": span.first, "last": span.last}
            update = {"$set": {"held": held, "term": self._lease.term}, "$unset": {"error": ""}}
            query = self._ours({"_id": {"$in": ids}, "held": {"$ne": held}})
            updates.append(UpdateMany(query, update))
        yield lambda: self._collection.bulk_write(updates, ordered=False, **self._session)

    def held(self) -> Steps[list[Span]]:
        """Return where the held messages are."""
        pipeline: list[Document] = [
            {"$match": {"app": self._app, **IS_HELD}},
            {"$group": {"_id": ["$topic", "$held"], "size": {"$sum": 1}}},
        ]
        cursor = yield lambda: self._collection.aggregate(pipeline, **self._session)
        groups = [(*group["_id"], group["size"]) for group in (yield cursor.to_list)]
        return [
            Span(Place(topic, held["partition"]), held["first"], held["last"], size)
            for topic, held, size in groups
        ]

    def last_held(self, place: Place) -> Steps[Document | None]:
        """Return the latest of a partition's held messages."""
        query = {"app": self._app, **_in(place), **IS_HELD}
        cursor = self._collection.find(query, _FIELDS, **self._session)
        messages = yield cursor.sort([("held.last", -1), ("ts", -1)]).limit(1).to_list
        return messages[0] if messages else None

    def delete_held(self, *through: Span) -> Steps[None]:
        """Remove the held messages of each span's partition, up to the end of that span."""
        deletes = []
        for span in through:
            held = {**_in(span.place), "held.last": {"$gte": 0, "$lte": span.last}}
            deletes.append(DeleteMany(self._ours({"app": self._app, **held})))
        yield lambda: self._collection.bulk_write(deletes, ordered=False, **self._session)

    def release(self, since: Span) -> Steps[None]:
        """Return a partition's held messages to their place in the queue, from a span onwards."""
        yield from self._release({**_in(since.place), "held.last": {"$gte": since.first}})

    def release_all(self) -> Steps[None]:
        """Return all held messages to their place in the queue."""
        yield from self._release(IS_HELD)

    def _release(self, held: Document) -> Steps[None]:
        query = self._ours({"app": self._app, **held})
        update = {"$set": {"term": self._lease.term}, "$unset": {"held": ""}}
        yield lambda: self._collection.update_many(query, update, **self._session)

    def _ours(self, query: Document) -> Document:
        return {**query, "term": {"$not": {"$gt": self._lease.term}}}

    def mark(self, message_id: ObjectId, error: str) -> Steps[None]:
        """Store the name of the error with which a message holds up its topic."""
        update = {"$set": {"error": error}}
        yield lambda: self._collection.update_one({"_id": message_id}, update, **self._session)


def _in(place: Place) -> Document:
    return {"topic": place.topic, "held.partition": place.partition}


@dataclass(slots=True)
class TopicState:
    """The relay's experience with one topic. The times are those of `clock.monotonic`.

    Attributes:
        is_suspect: Whether its latest attempt has failed, for a cause that may be its own.
    """

    name: str
    batch_size: int = _MAX_BATCH_SIZE
    attempted_at: float = -math.inf
    retry_at: float = -math.inf
    blocked_since: float | None = None
    missing_since: float | None = None
    is_suspect: bool = False

    @property
    def is_healthy(self) -> bool:
        """Whether it may share a transaction, which one topic's failure aborts for all."""
        return not self.is_suspect and self.batch_size == _MAX_BATCH_SIZE

    def on_attempt(self) -> None:
        """Go to the back of the queue, so that repeated failures cannot starve other topics."""
        self.attempted_at = clock.monotonic()
        self.is_suspect = True

    def on_success(self) -> None:
        """Return to full batches step by step."""
        self.batch_size = min(2 * self.batch_size, _MAX_BATCH_SIZE)
        self.blocked_since = self.missing_since = None
        self.is_suspect = False

    def on_idle(self, held: int) -> None:
        """Poll less often the more held messages each read has to skip."""
        self.retry_at = clock.monotonic() + held * _PAUSE_PER_HELD

    def on_refusal(self) -> None:
        """Start again with one message, since Kafka does not say which one it has refused."""
        self.batch_size = 1

    def await_creation(self) -> bool:
        """Postpone a missing topic briefly, or return False if it has been missing for too long.

        A broker that creates topics on demand calls them unknown until it has done so.
        """
        now = clock.monotonic()
        if self.missing_since is None:
            self.missing_since = now
        if now - self.missing_since >= _CREATION_GRACE:
            return False
        self.retry_at = now + backoff.NEW_TOPIC.after()
        self.is_suspect = False
        return True

    def block(self) -> float:
        """Postpone the next attempt, and return the seconds since the topic became blocked."""
        now = clock.monotonic()
        self.retry_at = now + backoff.BLOCKED_TOPIC.after()
        if self.blocked_since is None:
            self.blocked_since = now
        return now - self.blocked_since


class TopicSchedule:
    """The state of each topic that has messages."""

    def __init__(self) -> None:
        self._topics: dict[str, TopicState] = {}

    def due(self, pending: Iterable[str]) -> list[list[TopicState]]:
        """Return the pending topics to attempt now, the longest waiting first.

        The healthy ones form one group, and each other is a group of its own.
        """
        self._topics = {name: self._topics.get(name) or TopicState(name) for name in pending}
        now = clock.monotonic()
        due = [topic for topic in self._topics.values() if topic.retry_at <= now]
        groups: dict[str | None, list[TopicState]] = {}
        for topic in sorted(due, key=lambda topic: topic.attempted_at):
            groups.setdefault(None if topic.is_healthy else topic.name, []).append(topic)
        return list(groups.values())
