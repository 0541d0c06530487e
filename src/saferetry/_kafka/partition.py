"""Processing the messages of one assigned partition, in order and by one worker at a time."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Sequence
from typing import cast

from bson import ObjectId
from confluent_kafka import Message
from pymongo.errors import PyMongoError

from saferetry import events
from saferetry._driver.topology import election_id_of, has_failed_over
from saferetry._driver.types import AnyClient
from saferetry._error_codes import code_of, infrastructure_cause, is_overloaded, is_transient
from saferetry._idempotency.attempt import Attempt, replay_keeps_diverging
from saferetry._idempotency.model import Committed, Failed, Failure, Outcome, Retry, Unavailable
from saferetry._identity.call import CallIdentity
from saferetry._kafka.batch import Delivery, MessageBatch
from saferetry._kafka.blocking import StepRunner
from saferetry._kafka.buffer import MessageBuffer
from saferetry._kafka.dead_letters import DeadLetterProducer
from saferetry._kafka.messages import offset_of
from saferetry._kafka.offsets import OffsetMovedError, OffsetStore
from saferetry._kafka.topic import Topic
from saferetry._retry.client_state import state_of
from saferetry._steps import backoff
from saferetry._transaction.budget import RetryBudget
from saferetry.errors import KeyReusedError, SafeRetryError

# All durations are in seconds.
_PAUSE_DURATION = 1.0  # before a message that cannot be processed now is retried
_PAUSE_WARNING_INTERVAL = 60.0
_FLUSH_INTERVAL = 1.0  # between offset updates while handlers write nothing
_IDLE_CHECK_INTERVAL = 60.0  # between checks of an idle partition's stored offset

_log = logging.getLogger("saferetry")


class Partition:
    """An assigned partition: the polling thread fills its buffer, and workers process it.

    Attributes:
        topic: The topic's handler and options.
        store: The partition's offset in MongoDB.
        buffer: The messages that have been polled but not yet processed.
        lock: Must be held to call `process` or `flush_offset`.
        rewind_to: An offset that the polling thread is asked to seek back to. Nothing is processed
            while it is set.
        is_fetch_paused: Whether the polling thread has stopped fetching because the buffer is full.
        high_watermark: The end of the log, as last reported by the broker.
        committed_offset: The offset that was last committed to Kafka.
    """

    def __init__(
        self,
        topic: Topic,
        store: OffsetStore,
        client: AnyClient,
        run_steps: StepRunner,
        dead_letters: DeadLetterProducer | None,
    ) -> None:
        self.topic = topic
        self.store = store
        self.buffer = MessageBuffer()
        self.lock = threading.Lock()
        self.rewind_to: int | None = None
        self.is_fetch_paused = False
        self.high_watermark = 0
        self.committed_offset: int | None = None

        self._client = client
        self._run_steps = run_steps
        self._dead_letters = dead_letters
        self._is_revoked = False
        self._election_id: ObjectId | None = None  # as of the start of the current batch
        self._budget = RetryBudget(0.0)
        # The first unprocessed offset. It runs ahead of the stored one if handlers write nothing.
        self._position = store.next_offset or 0
        # Shrinks after a failed batch, and grows again with each success.
        self._batch_size = topic.max_batch_size

        self._in_flight_since: float | None = None
        # When the stored offset was last written or confirmed.
        self._synced_at = time.monotonic()
        self._paused_until = 0.0
        self._warned_at = 0.0

    @property
    def has_work(self) -> bool:
        """Whether a worker should call `process`."""
        now = time.monotonic()
        if self._is_revoked or self.rewind_to is not None or self._paused_until > now:
            return False
        return bool(self.buffer) or now - self._synced_at > _IDLE_CHECK_INTERVAL

    @property
    def seconds_in_flight(self) -> float | None:
        """How long the current call of `process` has been running, if any. Thread-safe."""
        since = self._in_flight_since
        return None if since is None else time.monotonic() - since

    def health(self) -> dict[str, object]:
        """Return the partition's status, with the keys that `App.health` documents. Thread-safe."""
        now = time.monotonic()
        return {
            "partition": str(self.store),
            "lag": max(0, self.high_watermark - (self.store.next_offset or 0)),
            "at_work": self.seconds_in_flight,
            "rests": self._paused_until > now,
            "moved": now - self._synced_at,
        }

    def finish_rewind(self) -> None:
        """Discard the buffer and resume, once the polling thread fetches from `rewind_to`."""
        self.buffer.clear()
        self.rewind_to = None

    def revoke(self) -> None:
        """Let the batch in flight finish, but start no other batch or retry. Thread-safe."""
        self._is_revoked = True
        self._budget.cancel()

    def process(self) -> None:
        """Process the next batch or, if there is none, check whether the stored offset has moved.

        A transient error pauses the partition. Any exception that is raised stops the consumer.
        """
        if not self.has_work:
            # Another worker has been here between the caller's check and its taking the lock.
            return
        self._in_flight_since = time.monotonic()
        try:
            try:
                self._process_buffer()
            except OffsetMovedError:
                self._follow_stored_offset()
        except PyMongoError as exc:
            # One of saferetry's own operations raised it, or a message has stopped the consumer.
            if not is_transient(exc, has_authenticated=True):
                raise
            self._pause(exc)
        finally:
            self._in_flight_since = None

    def flush_offset(self) -> None:
        """Advance the stored offset past messages that were processed without writing anything.

        Raises:
            OffsetMovedError: The stored offset has changed.
        """
        if self._position > (self.store.next_offset or 0):
            self._run_steps(self.store.advance(self._position))
        self._synced_at = time.monotonic()

    # Batches

    def _process_buffer(self) -> None:
        self._discard_processed()
        if not self.buffer:
            self._run_steps(self.store.check_unchanged())
            self._synced_at = time.monotonic()
            return
        self._process_batch()
        self._discard_processed()
        if not self.buffer or time.monotonic() - self._synced_at > _FLUSH_INTERVAL:
            self.flush_offset()

    def _discard_processed(self, exc: Exception | None = None) -> None:
        """Remove processed messages from the buffer, first sending a pending dead letter.

        Args:
            exc: Why the pending dead letter's message failed, if that is known.
        """
        while self.buffer:
            message = self.buffer.first
            offset = offset_of(message)
            if offset >= self._position:
                break
            if offset == self.store.pending_dead_letter:
                self._send_dead_letter(message, exc)
            self.buffer.remove_first()

    def _process_batch(self) -> None:
        """Run the next batch. A message is blamed for an error only if it was alone in it."""
        self._election_id = election_id_of(self._client)
        messages = self.buffer.peek(self._batch_size)
        if self.topic.takes_list:
            deliveries = [Delivery(messages, offset_of(messages[-1]))]
        else:
            deliveries = [Delivery(message, offset_of(message)) for message in messages]
        batch = self._new_batch(self.topic.handler.function, deliveries)

        outcome = self._execute(batch)
        if isinstance(outcome, Committed):
            self._batch_size = min(2 * self._batch_size, self.topic.max_batch_size)
            self._run_steps(self.topic.failure_streak.reset())
        elif self._is_revoked:
            # The partition's next owner will retry these messages.
            return
        elif len(messages) > 1 and not is_overloaded(outcome.error):
            # Isolate the failing message: halve a list, or stop before the call that raised.
            size = len(messages) // 2 if self.topic.takes_list else batch.current_index
            self._batch_size = max(1, size)
        elif isinstance(outcome.error, self.topic.handler.retry_on):
            self._pause(outcome.error)
        elif _is_at_fault(outcome):
            self._fail(messages[0], cast("Exception", outcome.error), batch.attempts)
        else:
            self._pause_or_stop(outcome)

    def _new_batch(
        self, function: Callable[..., object], deliveries: Sequence[Delivery]
    ) -> MessageBatch:
        key = f"{self.store}/{offset_of(self.buffer.first)}"
        identity = CallIdentity(self.store.app, self.topic.handler.name, key)
        return MessageBatch(identity, self._client, function, deliveries)

    def _execute(self, batch: MessageBatch) -> Outcome:
        """Run a batch and return the outcome of its last attempt.

        A batch with a single delivery is retried with backoff while the retry budget lasts.

        Raises:
            OffsetMovedError: The stored offset has changed.
        """
        self._budget = RetryBudget(state_of(self._client).settings.record_ms / 1000)
        while True:
            if self.topic.uses_transaction:
                attempt = Attempt(batch, self._client, self.store, self._budget).run()
            else:
                attempt = batch.call_without_transaction()
            outcome = self._run_steps(attempt)
            if isinstance(outcome, Committed):
                self._on_committed(batch, stored_offset=outcome.result)
                return outcome

            # The transaction may have been committed despite the error.
            self._run_steps(self.store.check_unchanged())
            if not isinstance(outcome, Retry):
                return outcome
            if replay_keeps_diverging(outcome.error, batch.attempts):
                return Failed(outcome.error)
            if len(batch.deliveries) > 1 or not self._budget.remaining:
                return outcome
            self._emit("again", outcome.error)
            time.sleep(backoff(batch.attempts))

    def _on_committed(self, batch: MessageBatch, stored_offset: int | None) -> None:
        """Move past a successful batch; `stored_offset` is None if it did not store an offset."""
        self._position = batch.next_offset
        if stored_offset is not None:
            self.store.next_offset = stored_offset
            self._synced_at = time.monotonic()
        self._emit("done")

    # Errors

    def _pause_or_stop(self, outcome: Retry | Unavailable | Failed) -> None:
        """Leave a message unprocessed: pause if the error may pass by itself, or else raise it."""
        cause = infrastructure_cause(outcome.error) or outcome.error
        if isinstance(outcome, Retry) or is_transient(cause, has_authenticated=True):
            # Retried without limit: an hour's outage must not fill the dead-letter topic.
            self._pause(cause)
            return
        outcome.error.add_note(
            f"saferetry: the message at {self.store} offset {self._position} is not at fault. "
            "Fix the cause and restart the consumer, which will retry it."
        )
        raise outcome.error

    def _pause(self, exc: BaseException) -> None:
        """Suspend processing briefly, leaving the worker free for other partitions."""
        now = time.monotonic()
        self._paused_until = now + _PAUSE_DURATION
        if now - self._warned_at > _PAUSE_WARNING_INTERVAL:
            self._warned_at = now
            reason = type(exc).__name__
            if code := code_of(exc):
                reason += f" (code {code})"
            _log.warning("%s is paused at offset %s: %s", self.store, self._position, reason)
            self._emit("paused", exc)

    def _fail(self, message: Message, exc: Exception, attempts: int) -> None:
        """Pass a failed message to `on_failure` or dead-letter it; without either, raise `exc`."""
        if isinstance(exc, SafeRetryError) and not isinstance(exc, KeyReusedError):
            # The program is at fault, not the message.
            raise exc
        self._emit("failed", exc)
        # This majority write also makes what the handler saw durable, unless the primary changed.
        self._count_failure(message, exc)
        if has_failed_over(self._client, self._election_id):
            return  # the cause may have been rolled back, so the message is tried again
        if self.topic.handler.on_failure is not None:
            self._call_on_failure(self.topic.handler.on_failure, message, exc, attempts)
        elif self.topic.dead_letters is not None:
            self._dead_letter(message, exc)
        else:
            raise exc

    def _count_failure(self, message: Message, exc: Exception) -> None:
        """Extend the topic's failure streak.

        Raises:
            SafeRetryError: The streak has reached `stop_after`. The message stays unprocessed.
        """
        failures = self._run_steps(self.topic.failure_streak.increment())
        if self.topic.stop_after is not None and failures >= self.topic.stop_after:
            raise SafeRetryError(
                f"{failures} messages of {self.topic.name!r} have failed in a row, the last at "
                f"{self.store} offset {offset_of(message)}. The consumer has stopped, because an "
                "outage or a bad deployment would fail every message, and will retry this one at "
                "the next start. If the messages are really invalid, pass stop_after=None"
            ) from exc

    def _call_on_failure(
        self,
        on_failure: Callable[[Failure], object],
        message: Message,
        exc: Exception,
        attempts: int,
    ) -> None:
        """Run the failure callback in a transaction that takes the place of the message's."""
        offset = offset_of(message)
        failure = Failure(
            handler=self.topic.handler.name,
            key=f"{self.store}/{offset}",
            arguments={self.topic.handler.first_parameter: message},
            exception=exc,
            attempts=attempts,
        )
        batch = self._new_batch(on_failure, [Delivery(failure, offset)])
        outcome = self._execute(batch)
        if isinstance(outcome, Committed):
            # Store the offset now, even if the callback wrote nothing.
            self.flush_offset()
        elif _is_at_fault(outcome):
            raise outcome.error
        else:
            self._pause_or_stop(outcome)

    def _dead_letter(self, message: Message, exc: Exception) -> None:
        """Mark a message as a pending dead letter and then send it, so a crash cannot lose it."""
        offset = offset_of(message)
        self._run_steps(self.store.advance(offset + 1, pending_dead_letter=offset))
        self._position = offset + 1
        self._discard_processed(exc)

    def _send_dead_letter(self, message: Message, exc: Exception | None) -> None:
        """Publish the pending dead letter and clear its marker in MongoDB."""
        # This assumes that the topic still has the `dead_letters` option that led to the marker.
        producer = cast("DeadLetterProducer", self._dead_letters)
        producer.send(cast("str", self.topic.dead_letters), message, exc)
        self._run_steps(self.store.advance(self._position))

    def _follow_stored_offset(self) -> None:
        """Continue from the stored offset after it has changed, rewinding if necessary.

        Raises:
            SafeRetryError: The stored offset has disappeared.
        """
        previous = self._position
        self._run_steps(self.store.load())
        if self.store.next_offset is None:
            raise self.store.missing_offset_error(previous)
        self._position = self.store.next_offset
        if self._position < previous:
            _log.warning(
                "%s: the stored offset went back from %s to %s, after a restored backup or a "
                "replay: reprocessing messages from there",
                self.store,
                previous,
                self._position,
            )

        # A pending dead letter must be fetched too, since it may never have been sent.
        pending = self.store.pending_dead_letter
        start = self._position if pending is None else pending
        if start < previous:
            self.rewind_to = start

    def _emit(self, kind: events.Kind, exc: BaseException | None = None) -> None:
        seconds = self.seconds_in_flight or 0.0
        events.emit(
            kind, app=self.store.app, handler=self.topic.handler.name, seconds=seconds, exc=exc
        )


def _is_at_fault(outcome: Outcome) -> bool:
    """Return whether the message or the user's code has caused an attempt to fail."""
    return isinstance(outcome, Failed) and infrastructure_cause(outcome.error) is None
