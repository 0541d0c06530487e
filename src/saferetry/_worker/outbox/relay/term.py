"""What a relay does during one *term*, which lasts from taking the lease until the first error.

The relay commits messages in Kafka, and then deletes them from MongoDB. No transaction spans both,
so it can die in between, and leave messages that may or may not have arrived. Sending them again
could repeat them, and deleting them could lose them.

The relay therefore writes each batch's IDs and a random number, the *receipt*, into the lease
first. It then commits the receipt in the same Kafka transaction as the messages. For example, a
relay records the messages a and b with the receipt 7, and dies. If its successor finds 7 in Kafka,
both have been committed, and it does not send them. If it finds the 3 of an earlier batch, it does.

That conclusion is only right if a term keeps this order:

1. Take the lease, and with it the last recorded batch. No former relay can record another.
2. Fence the former relays in Kafka. That batch is now committed or aborted for good.
3. Look for its receipt. If Kafka has it, finish the batch as in step 4. If not, write a term's
   number into its messages, so that a former relay that wakes up can no longer delete them, and
   tell `proof` about the abort. If the batch went to another Kafka cluster, nothing here can prove
   a delivery, so send everything again.
4. Repeat: read the oldest messages of some topics, record them in the lease, commit them with
   their receipt, and let `proof` delete those that consumers can see.

Any error ends the term, so there is only one way to recover: the next term's first three steps. On
a slow MongoDB those can time out too, so step 3 reads what is left to do, and writes only that.
A commit that may have been sent twice also ends the term, so that step 2 fences its late copy.
"""

import logging
import secrets
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass

import bson
from bson import ObjectId
from confluent_kafka import KafkaException

from saferetry import events
from saferetry._client.driver.types import Document
from saferetry._values.serialization import VERBATIM_CODEC
from saferetry._worker.outbox.relay.lease import Batch, Handover, Lease
from saferetry._worker.outbox.relay.pending import Leftover, PendingMessages, TopicState
from saferetry._worker.outbox.relay.producer import (
    BatchRefusedError,
    Commit,
    ProducerSpentError,
    TransactionalProducer,
)
from saferetry._worker.outbox.relay.proof import Proof
from saferetry._worker.outbox.relay.spans import Span
from saferetry._worker.outbox.store import COLLECTION
from saferetry._worker.runtime.blocking import StepRunner

_RECEIPT_BITS = 62  # a Kafka offset is a signed 64-bit integer
# A transaction that has reached one of these takes no further topic. They bound the relay's memory.
_MAX_MESSAGES = 5_000
_MAX_BYTES = 16 * 2**20
# What Kafka says of a topic while it creates it.
_NOT_CREATED_YET = ("UNKNOWN_TOPIC_OR_PART", "LEADER_NOT_AVAILABLE")
_TIMED_OUT = "_MSG_TIMED_OUT"

_Part = tuple[TopicState, list[Document]]

_log = logging.getLogger("saferetry")


@dataclass(frozen=True, slots=True)
class Term:
    """The work under one acquisition of the lease, with one producer and one MongoDB session."""

    app: str
    lease: Lease
    pending: PendingMessages
    producer: TransactionalProducer
    proof: Proof
    run_steps: StepRunner

    def recover(self, handover: Handover) -> None:
        """Fence all predecessors, and finish the last one's batch if it was committed."""
        self.producer.fence_predecessors()
        self.lease.cluster_id = self.producer.identify_cluster()
        has_moved = handover.cluster_id not in (None, self.lease.cluster_id)
        batch = handover.batch if handover.batch and handover.batch.ids else None
        left = self.run_steps(self.pending.leftovers(batch.ids)) if batch else {}
        commit = None
        if batch and left and not has_moved:
            commit = self.producer.find_commit(batch.topics, batch.receipt)
        if left and not commit:
            self._take_charge(left, handover.given_up)
        if has_moved:
            _log.warning("%s: the relay has moved to another Kafka cluster", self.app)
            self.run_steps(self.lease.forget_history())
            self.proof.inherit(None)
            return
        self.proof.inherit(handover.doubted, handover.releasing)
        if batch is None:
            return
        if commit:
            self._finish_inherited(batch, commit, left, handover.releasing)
        elif left or self._may_have_undone_held(batch):
            self.proof.doubt(batch.topics)
        self._forget_batch()

    def settle_held(self, keep_lease: Callable[[], None]) -> None:
        """Delete or release the held messages whose fate is known, and force missing markers.

        Raises:
            ProducerSpentError: The term must end, which aborts a transaction on purpose.
        """
        if not (messages := self.proof.sweep(keep_lease)):
            return
        self.proof.doubt(place.topic for place in messages)
        self._forget_batch()
        self.producer.prepare_abort(messages)
        raise ProducerSpentError

    def send(self, topics: Sequence[TopicState], keep_lease: Callable[[], None]) -> bool:
        """Move the topics' oldest messages to Kafka, in as few transactions as their size allows.

        Args:
            topics: Those that may share a transaction.
            keep_lease: Called before each topic is read. It may raise to give up.

        Returns:
            Whether a topic has filled its batch, so that more are probably waiting.

        Raises:
            BatchRefusedError: A topic has refused them.
            LeaseLostError: Another relay has taken over.
            ProducerSpentError: The term must end, although nothing has failed.
        """
        has_more = False
        parts: list[_Part] = []
        count = size = 0
        for topic in topics:
            keep_lease()
            if messages := self._read(topic):
                has_more |= len(messages) == topic.batch_size
                parts.append((topic, messages))
                count += len(messages)
                size += len(bson.encode({"messages": messages}, codec_options=VERBATIM_CODEC))
            if count >= _MAX_MESSAGES or size >= _MAX_BYTES:
                self._commit(parts)
                parts, count, size = [], 0, 0
        if parts:
            self._commit(parts)
        return has_more

    def _take_charge(self, left: Mapping[ObjectId, Leftover], given_up: int | None) -> None:
        """Shield the messages of a batch without a receipt from relays that believe in its commit.

        All of those precede the first term that has found no receipt. Later terms write that
        term's number too, so that they continue its work.
        """
        if given_up is None:
            self.run_steps(self.lease.give_up_batch())
            given_up = self.lease.term
        if ids := [each for each, leftover in left.items() if leftover.term < given_up]:
            self.run_steps(self.pending.take_charge(ids, given_up))

    def _finish_inherited(
        self,
        batch: Batch,
        commit: Commit,
        left: Mapping[ObjectId, Leftover],
        releasing: Span | None,
    ) -> None:
        """Do what is left of a committed batch. A predecessor's write may still be doing so too."""
        if commit.layout is None:
            self.run_steps(self.pending.delete(list(left)))
            return
        unheld = {each for each, leftover in left.items() if not leftover.is_held}
        layout = {
            span: [index for index in indexes if batch.ids[index] in unheld]
            for span, indexes in commit.layout.items()
        }
        if releasing is not None:
            # A release begins after the batch's deletes and holds, so an unheld message has been
            # released, and must be sent again. A span that is still held may need a release too.
            held = left.keys() - unheld
            layout = {
                span: []
                for span, indexes in commit.layout.items()
                if span.place != releasing.place
                and any(batch.ids[each] in held for each in indexes)
            }
        self.proof.finish(batch, layout, is_inherited=True)

    def _may_have_undone_held(self, batch: Batch) -> bool:
        """Return whether a batch of which nothing is left may have aborted beside held messages."""
        if self.proof.topics.isdisjoint(batch.topics):
            return False
        try:
            return not self.producer.find_commit(batch.topics, batch.receipt)
        except (
            KafkaException
        ):  # a topic may no longer be accessible, which must not stop the others
            return True

    def _read(self, topic: TopicState) -> list[Document]:
        """Return a topic's next messages, or none if Kafka is known not to take them."""
        was_suspect = topic.is_suspect
        topic.on_attempt()
        held = self.proof.count(topic.name)
        read = self.pending.oldest(topic.name, topic.batch_size, skip_held=held > 0)
        messages = self.run_steps(read)
        if len(messages) < topic.batch_size:
            topic.on_idle(held)
        if not messages:
            topic.is_suspect = was_suspect
            return []
        error = self.producer.topic_error(topic.name)
        if error is None:
            return messages
        if not (error in _NOT_CREATED_YET and topic.await_creation()):
            topic.on_refusal()
            self._block(topic, messages[0], error)
        return []

    def _commit(self, parts: Sequence[_Part]) -> None:
        batches = {topic.name: messages for topic, messages in parts}
        ids = [message["_id"] for messages in batches.values() for message in messages]
        batch = Batch(list(batches), secrets.randbits(_RECEIPT_BITS), ids)
        self.run_steps(self.lease.record(batch, self.proof.doubted))
        try:
            layout = self.producer.send(batches, batch.receipt)
        except BatchRefusedError as exc:
            self.proof.doubt(batches)
            self._forget_batch()
            self._on_refusal(parts, exc)
            raise
        self.proof.finish(batch, layout)
        if not self.proof.topics.isdisjoint(batches):  # which no successor need doubt
            self._forget_batch()
        for topic, _ in parts:
            topic.on_success()
        if self.producer.is_spent:
            raise ProducerSpentError

    def _forget_batch(self) -> None:
        self.run_steps(self.lease.forget_batch(self.proof.doubted))

    def _on_refusal(self, parts: Sequence[_Part], refusal: BatchRefusedError) -> None:
        """Narrow down the cause. A topic is blocked once a message of it is refused by itself."""
        is_alone = len(parts) == 1
        for topic, messages in parts:
            if is_alone or topic.name in refusal.topics:
                topic.on_refusal()
            elif refusal.topics:  # otherwise all stay suspect, and each is tried alone
                topic.is_suspect = False
            if is_alone and len(messages) == 1:
                self._block(topic, messages[0], str(refusal))

    def _block(self, topic: TopicState, head: Document, error: str) -> None:
        seconds = topic.block()
        self.run_steps(self.pending.mark(head["_id"], error))
        if error == _TIMED_OUT:  # an outage, which is no reason to give up a message
            detail = f"{error}: restore the brokers, or the leaders of the topic's partitions"
        elif error == "INVALID_TIMESTAMP":  # the relay sets it, so the message is not at fault
            detail = f"{error}: correct the clock of this host, or that of the brokers"
        else:
            detail = (
                f"{error}: check that the topic exists, its ACLs and its limits, or give up the "
                f"message by deleting {head['_id']!r} from {COLLECTION}"
            )
        events.emit("blocked", app=self.app, handler=topic.name, seconds=seconds, detail=detail)
