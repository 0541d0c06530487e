"""The lease that elects one relay for each app, in the collection `saferetry_relay`.

    {_id: <app>, kafka_id: <transactional ID and group>, owner: <random>, until: <server time>,
     term: <number>,
     batch: {topics, receipt, ids, doubted, cluster, given_up, releasing}}

`batch` describes the last Kafka transaction that may have been started. Only the owner can replace
it, so a successor knows exactly which messages are in doubt. Safety does not depend on `until`.
`term` grows with each acquisition. `doubted` lists the topics whose held messages an abort may have
undone. `cluster` is the ID of the Kafka cluster that has the receipt and the held messages. A
batch without IDs has been dealt with.

Two fields let a successor continue a write to the outbox that has timed out. `given_up` is the
first term that has found no receipt for the batch. `releasing` is the first span of the held
messages that were last returned to their queue, as [topic, partition, first, last, size].

Earlier releases differ:

- Release 0.3 stored only `topic`, the first of `topics`.
- Releases 0.6 to 0.15 stored `later_ids` in place of `ids` if a batch followed held messages.
- Those up to 0.5 did not store `doubted`, and may have aborted a transaction.
"""

import secrets
import string
from collections.abc import Iterable
from dataclasses import dataclass
from urllib.parse import quote

from bson import ObjectId
from pymongo import ReturnDocument

from saferetry._base import clock, own_collections
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnySession, Document, in_session
from saferetry._worker.outbox.relay.spans import Place, Span
from saferetry._worker.outbox.store import OutboxStore

COLLECTION = own_collections.RELAY.name

_DURATION_MS = 10_000  # outlasts a few missed renewals; a standby waits this long after a crash
_RENEWAL_INTERVAL = 2.0  # seconds
# A renewal can be late by the holder's wait for the previous one, and for one other command.
_WAITS_BETWEEN_RENEWALS = 2


class LeaseLostError(Exception):
    """Another relay has taken over."""


@dataclass(frozen=True, slots=True)
class Batch:
    """The messages of one Kafka transaction, and the random number that is committed with them."""

    topics: list[str]
    receipt: int
    ids: list[ObjectId]


@dataclass(frozen=True, slots=True)
class Handover:
    """What a relay inherits with the lease.

    Attributes:
        doubted: None if it is unknown in which topics a transaction was aborted.
        cluster_id: Where the last relay has sent its messages; None if it has not recorded that.
        given_up: The first term that has found no receipt for the batch, if any has.
        releasing: From this span on, a partition's held messages were being returned to the queue.
    """

    kafka_id: str
    batch: Batch | None
    doubted: list[str] | None
    cluster_id: str | None
    given_up: int | None
    releasing: Span | None


class Lease:
    """One relay's claim to an app's messages. Only `extend` may be called by another thread.

    Attributes:
        term: The number of its latest acquisition, which is above that of every earlier one.
        cluster_id: The Kafka cluster of that term, which is recorded with each batch.
    """

    def __init__(self, store: OutboxStore) -> None:
        self.term = 0
        self.cluster_id: str | None = None
        self._app = store.app
        self._collection = store.client[store.database].get_collection(
            COLLECTION,
            codec_options=store.collection.codec_options,
            write_concern=store.collection.write_concern,
        )
        self._owner = secrets.token_hex(16)
        self._renewed_at = 0.0
        self._last_wait = 0.0  # the seconds that the latest `acquire` has taken

    @property
    def needs_renewal(self) -> bool:
        """Whether it is time to call `renew`."""
        return clock.monotonic() - self._renewed_at > _RENEWAL_INTERVAL

    def acquire(self, session: AnySession) -> Steps[Handover | None]:
        """Take the lease, unless another relay holds it.

        The owner changes even if this relay held it before, which voids its delayed writes.

        While MongoDB is slow to answer this relay, the holder's renewals are late too, and a
        successor would do no better. The holder then gets correspondingly more time.
        """
        owner = secrets.token_hex(16)
        grace_ms = int(_WAITS_BETWEEN_RENEWALS * self._last_wait * 1000)
        has_expired = {"$lte": ["$until", {"$subtract": ["$$NOW", grace_ms]}]}
        is_free = {"$or": [has_expired, {"$eq": ["$owner", self._owner]}]}
        # The random part separates apps of one name that use different databases.
        new_kafka_id = f"saferetry-{self._app}-{secrets.token_hex(8)}"
        # The time keeps the number growing if the document is deleted.
        next_term = {"$max": [{"$add": ["$term", 1]}, {"$toLong": "$$NOW"}]}
        fields = {
            "term": {"$cond": [is_free, next_term, "$term"]},
            "kafka_id": {"$ifNull": ["$kafka_id", new_kafka_id]},
            "owner": {"$cond": [is_free, owner, "$owner"]},
            "until": {"$cond": [is_free, _expiry(), "$until"]},
        }
        started = clock.monotonic()
        document = yield lambda: self._collection.find_one_and_update(
            {"_id": self._app},
            [{"$set": fields}],
            upsert=True,
            return_document=ReturnDocument.AFTER,
            **in_session(session),
        )
        self._last_wait = clock.monotonic() - started
        if document["owner"] != owner:
            return None
        self._owner = owner
        self._renewed_at = clock.monotonic()
        self.term = document["term"]
        batch = None
        if stored := document.get("batch", {}):
            ids = stored["ids"] or stored.get("later_ids", [])
            batch = Batch(stored.get("topics") or [stored["topic"]], stored["receipt"], ids)
        # librdkafka's transactions take only printable ASCII as the name of a group.
        kafka_id = quote(document["kafka_id"], safe=string.punctuation + " ")
        releasing = None
        if fields_of_span := stored.get("releasing"):
            topic, partition, *numbers = fields_of_span
            releasing = Span(Place(topic, partition), *numbers)
        return Handover(
            kafka_id,
            batch,
            doubted=stored.get("doubted"),
            cluster_id=stored.get("cluster"),
            given_up=stored.get("given_up"),
            releasing=releasing,
        )

    def renew(self) -> Steps[None]:
        """Extend the lease, or raise `LeaseLostError`."""
        yield from self._update({"until": _expiry()})

    def extend(self) -> Steps[None]:
        """Like `renew`, but leave `needs_renewal` to the thread that relies on it."""
        yield from self._write({"until": _expiry()})

    def record(self, batch: Batch, doubted: Iterable[str] = ()) -> Steps[None]:
        """Announce a Kafka transaction and extend the lease, or raise `LeaseLostError`."""
        stored = {
            "topics": batch.topics,
            "receipt": batch.receipt,
            "ids": batch.ids,
            "doubted": sorted(doubted),
            "cluster": self.cluster_id,
        }
        yield from self._update({"batch": {"$literal": stored}, "until": _expiry()})

    def give_up_batch(self) -> Steps[None]:
        """Note that this term has found no receipt for the batch, or raise `LeaseLostError`."""
        yield from self._update({"batch.given_up": self.term, "until": _expiry()})

    def announce_release(self, since: Span) -> Steps[None]:
        """Make a successor complete a release of held messages, or raise `LeaseLostError`."""
        releasing = [*since.place, since.first, since.last, since.size]
        yield from self._update({"batch.releasing": {"$literal": releasing}, "until": _expiry()})

    def forget_batch(self, doubted: Iterable[str] = ()) -> Steps[None]:
        """Note that no successor needs to look for the last receipt, or raise `LeaseLostError`."""
        yield from self.record(Batch([""], 0, []), doubted)

    def forget_history(self) -> Steps[None]:
        """Make any successor send all that is in the outbox, or raise `LeaseLostError`."""
        yield from self._update({"batch": "$$REMOVE"})

    def release(self) -> Steps[None]:
        """Let another relay take over at once, or raise `LeaseLostError`."""
        yield from self._update({"until": "$$NOW"})

    def _update(self, fields: Document) -> Steps[None]:
        yield from self._write(fields)
        self._renewed_at = clock.monotonic()

    def _write(self, fields: Document) -> Steps[None]:
        query = {"_id": self._app, "owner": self._owner}
        result = yield lambda: self._collection.update_one(query, [{"$set": fields}])
        if not result.matched_count:
            raise LeaseLostError


def _expiry() -> Document:
    return {"$add": ["$$NOW", _DURATION_MS]}
