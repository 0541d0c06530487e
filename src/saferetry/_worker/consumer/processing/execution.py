"""Running a topic's handler for some messages: decoding, attempts and the backoff between them."""

import math
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from functools import partial

from confluent_kafka import Message
from pymongo.errors import ConnectionFailure, OperationFailure

from saferetry import events
from saferetry._base import clock
from saferetry._base.error_codes import Code, classify, is_dns_outage
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient
from saferetry._client.retry.client_state import state_of
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.attempt.attempt import Attempt, DivergingReplays
from saferetry._engine.attempt.confirmation import Confirmation, needs_confirmation
from saferetry._engine.attempt.crowding import warn_of_long_wait
from saferetry._engine.attempt.model import (
    AlreadyCompletedError,
    Committed,
    Completion,
    Failed,
    Failure,
    ForcedRerun,
    Outcome,
    Retry,
    Unavailable,
)
from saferetry._engine.objects.odm_saves import preparing_attempt
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._handlers.idempotency.handler import Handler
from saferetry._worker.consumer.decoding import Decoder, Passing
from saferetry._worker.consumer.offsets.waits import MongoDBWait
from saferetry._worker.consumer.processing.batch import Delivery, MessageBatch
from saferetry._worker.consumer.processing.batch_keys import BatchKeys
from saferetry._worker.consumer.processing.batch_size import Overflowed
from saferetry._worker.consumer.processing.buffered_attempts import BufferedAttempts, Unbuffer
from saferetry._worker.consumer.processing.keyed import KeyedStore
from saferetry._worker.consumer.processing.keys_in_flight import KeysInFlight
from saferetry._worker.consumer.topic import Topic
from saferetry._worker.kafka.messages import origin_of
from saferetry._worker.runtime.blocking import StepRunner
from saferetry._worker.runtime.tracing import untraced

# The seconds for which a partition may wait in a worker. Giving it back costs a run of the handler.
PATIENCE = 2.0
_MAX_TIMEOUTS = 20  # each doubles a statement's wait, which has long reached the budget by then


@dataclass(frozen=True, slots=True)
class Overtaken(Retry):
    """A duplicate elsewhere has durably used one of the batch's keys. Nothing needs waiting for."""


class YieldingBudget(RetryBudget):
    """A budget that ends early if a statement keeps failing while its worker is needed elsewhere.

    Neither the handler's own time counts, nor a wait in a queue that moves.

    Running another handler beside the waiting one is no alternative. `workers=1` promises one
    handler at a time, and more of them would add load to a struggling server.

    The budget of a batch that can be halved also ends at the second overflow of MongoDB's cache.
    The first one is replayed, because others may have filled the cache for a moment. So is any at
    the batch's first message, which would fare no better in a smaller batch.

    Attributes:
        batch: The one in flight.
        has_overflowed: Whether the budget has ended so that the batch is halved.
        wait: The handler's statement in flight, or the transaction's start or end.
        callback_started_at: The monotonic time at which the latest callback began.
    """

    check_interval = 1.0  # nothing wakes a waiting worker when it is needed elsewhere
    batch: MessageBatch | None = None
    has_overflowed = False
    wait: MongoDBWait | None = None
    callback_started_at = -math.inf
    _retrying_since: float | None = None
    _stalled_since = math.inf
    _seconds_retried = 0.0
    _overflows = 0

    def __init__(self, seconds: float, should_yield: Callable[[], bool]) -> None:
        self._should_yield = should_yield
        super().__init__(seconds)

    @property
    def remaining(self) -> float:
        """The seconds that are left. Every wait asks for them, and so notices when to yield."""
        if clock.monotonic() - self._stalled_since > PATIENCE and self._should_yield():
            self.cancel()
        return super().remaining

    @property
    def seconds_retrying(self) -> float:
        """For how long statements of the current attempt have been retried."""
        since = self._retrying_since
        return self._seconds_retried + (0.0 if since is None else clock.monotonic() - since)

    def carry_on_from(self, earlier: RetryBudget) -> None:
        """Keep what an interrupted budget has learnt, without which slow work might never end."""
        history, past = self.history, earlier.history
        history.timeouts = min(past.timeouts, _MAX_TIMEOUTS)
        history.longest_transaction = past.longest_transaction
        history.indexed_by = past.indexed_by
        history.blocked_before = past.blocked_before + (PATIENCE if earlier.is_cancelled else 0.0)
        self.contention.carry_on_from(earlier.contention)

    def on_backoff(self) -> None:
        """Start to count, unless the statement has failed before."""
        if self._retrying_since is None:
            self._retrying_since = self._stalled_since = clock.monotonic()

    def on_overflow(self) -> None:
        """End a batch that can be halved, unless this is its first overflow."""
        if self.batch is None or self.batch.reached_count == 1:
            return
        self._overflows += 1
        if self._overflows > 1:
            self.has_overflowed = True
            self.cancel()

    def restart(self) -> None:
        """Be patient again, because the queue has moved."""
        super().restart()
        if self._retrying_since is not None:
            self._stalled_since = clock.monotonic()

    def begin_own_time(self) -> None:
        """Stop counting, because the statement has ended."""
        super().begin_own_time()
        self._stop_counting()
        if self._is_handler_running:
            self.wait = None

    def end_own_time(self) -> None:
        """Note the wait that begins, because the handler sends a statement or has ended."""
        super().end_own_time()
        self.wait = self.wait or MongoDBWait.begin()

    def on_attempt_end(self) -> None:
        """Stop counting, because the commit has ended."""
        super().on_attempt_end()
        self._stop_counting()
        self.wait = None

    def on_attempt_start(self) -> None:
        """Count from zero."""
        self._seconds_retried = 0.0

    def on_transaction_start(self) -> None:
        """Note the wait that lasts until the handler begins to run."""
        self.wait = MongoDBWait.begin()

    def on_callback_start(self) -> None:
        """Note the time."""
        self.callback_started_at = clock.monotonic()

    def _stop_counting(self) -> None:
        self._seconds_retried = self.seconds_retrying
        self._retrying_since = None
        self._stalled_since = math.inf


class BatchExecutor:
    """Builds and runs the batches of one topic, one at a time, for a partition or a redrive.

    Args:
        app: The app's name.
        topic: The topic's handler and options.
        client: The app's MongoDB client.
        run_steps: Runs MongoDB operations.
        is_worker_needed: Returns whether a batch that has to wait should end instead.
        keys_in_flight: Is shared with the executors that run beside this one, if there are any.
    """

    def __init__(
        self,
        app: str,
        topic: Topic,
        client: AnyClient,
        run_steps: StepRunner,
        is_worker_needed: Callable[[], bool] = lambda: False,
        keys_in_flight: KeysInFlight | None = None,
    ) -> None:
        self.app = app
        self.topic = topic
        self.client = client
        self._runner = run_steps
        self._own_wait: MongoDBWait | None = None
        self._decoding_since = math.inf
        self._is_worker_needed = is_worker_needed
        self._keys_in_flight = keys_in_flight
        self._turn: ExitStack | None = None  # of the batch in flight, once it has its keys
        self._is_cancelled = False
        self._budget = YieldingBudget(0.0, self._should_yield)
        self._buffered = BufferedAttempts(client) if topic.buffers_writes else None
        self._started_at = clock.monotonic()
        self._attempt_started_at = -math.inf
        # The label and the attempts of the latest batch, if it has ended before its budget.
        self._interrupted: tuple[CallLabel, int] | None = None
        self._diverging = DivergingReplays()
        self._failed: Delivery | None = None  # of the latest batch, if its one message has failed

    @property
    def seconds_working(self) -> float:
        """The time since the latest attempt began, without that for retries. Thread-safe."""
        retrying = self._budget.seconds_retrying
        return clock.monotonic() - self._attempt_started_at - retrying

    @property
    def seconds_decoding(self) -> float:
        """For how long the decoder has been busy with one message; else 0. Thread-safe."""
        return max(0.0, clock.monotonic() - self._decoding_since)

    @property
    def working_since(self) -> float:
        """The monotonic time at which the latest attempt or callback began. Thread-safe.

        A shared transaction ends early if its handler is slow, but cannot foresee slow callbacks.
        Their sum must therefore not count as a hang.
        """
        return max(self._attempt_started_at, self._budget.callback_started_at)

    @property
    def mongodb_wait(self) -> MongoDBWait | None:
        """The transaction's statement or saferetry's own operation in flight. Thread-safe."""
        return self._own_wait or self._budget.wait

    def run_steps[T](self, steps: Steps[T], /) -> T:
        """Run saferetry's own MongoDB operations, and show them in `mongodb_wait`."""
        self._own_wait = MongoDBWait.begin()
        try:
            return self._runner(steps)
        finally:
            self._own_wait = None

    def handler_batch(self, messages: list[Message]) -> MessageBatch:
        """Return a batch that delivers consecutive messages to the handler."""
        if self.topic.takes_list:
            deliveries = [Delivery(messages, messages)]
        else:
            deliveries = [Delivery(message, [message]) for message in messages]
        return self._new_batch(self.topic.handler.function, deliveries, self.topic.handler)

    def failure_batch(
        self,
        on_failure: Callable[[Failure], object],
        message: Message,
        exc: Exception,
        attempts: int,
    ) -> MessageBatch:
        """Return a batch that delivers a failed message, undecoded, to the failure callback.

        The callback uses the message's idempotency key, if its latest run has derived one.
        """
        failed = self._failed
        claims = failed.claims if failed is not None and failed.messages[0] is message else ()
        failure = Failure(
            handler=self.topic.handler.name,
            key=origin_of(message),
            arguments={self.topic.handler.first_parameter: message},
            exception=exc,
            attempts=attempts,
        )
        return self._new_batch(on_failure, [Delivery(failure, [message], claims)])

    def execute(self, batch: MessageBatch, store: Completion) -> Outcome:
        """Run a batch and return the outcome of its last attempt.

        A batch with a single delivery is retried with backoff while the retry budget lasts, or
        until it should yield. If it is committed with the result None, it touched no data in a
        transaction, and nothing was saved in `store`. A single message has `Failed` only once that
        is confirmed.

        Raises:
            AlreadyCompletedError: According to `store`, the batch is out of date.
        """
        self._started_at = clock.monotonic()
        seconds = state_of(self.client).settings.handler_retry_ms / 1000
        budget = YieldingBudget(seconds, self._should_yield)
        budget.batch = batch
        if self._interrupted is not None and self._interrupted[0] == batch.label:
            budget.carry_on_from(self._budget)
            batch.attempts = self._interrupted[1]
        else:
            self._diverging = DivergingReplays()
        self._attempt_started_at = self._started_at
        self._budget = budget
        self._interrupted = None
        keys = None if self.topic.keys is None else BatchKeys(self.topic.keys, batch)
        if keys is not None:
            store = KeyedStore(keys, store, self.topic.handler.keep_days)
        try:
            outcome = self._execute(batch, store, keys)
        finally:
            budget.batch = None  # the budget outlives it
            budget.contention.release(budget)
            if self._turn is not None:
                self._turn.close()
                self._turn = None
        has_failed = isinstance(outcome, Failed) and batch.has_one_message
        self._failed = batch.deliveries[0] if has_failed else None
        if self.topic.max_batch_size > 1:
            warn_of_long_wait(batch.label, budget.contention)
        if budget.has_overflowed and isinstance(outcome, Retry):
            return Overflowed(outcome.error)
        if isinstance(outcome, Retry) and (budget.is_cancelled or budget.remaining):
            # The attempts of an outage are not the message's, and must not lengthen its backoff.
            attempts = 0 if classify(outcome.error).is_infrastructure else batch.attempts
            self._interrupted = (batch.label, attempts)
        return outcome

    def _execute(self, batch: MessageBatch, store: Completion, keys: BatchKeys | None) -> Outcome:
        first_failed_at = math.inf
        has_free_rerun = batch.has_one_message
        while True:
            self._attempt_started_at = clock.monotonic()
            self._budget.on_attempt_start()
            confirmation = Confirmation(self.client, store)
            with preparing_attempt():
                unusable = self._prepare(batch, keys)
                outcome = unusable or self._attempt(batch, store)
            if isinstance(outcome, Committed):
                self._emit_commit(batch)
                return outcome
            if isinstance(outcome, ForcedRerun):
                batch.prepare_forced_rerun()
                continue

            if isinstance(outcome, Failed) and self._budget.is_cancelled:
                outcome = Retry(outcome.error)  # it may have failed only for being cut short
            elif self._keeps_diverging(outcome):
                outcome = Failed(outcome.error)
            outcome = self._confirm(outcome, batch, store, confirmation)
            if isinstance(outcome, Overtaken) and has_free_rerun:
                has_free_rerun = False  # the message is now a duplicate, and needs no budget
                self.emit("again", outcome.error)
                continue
            if isinstance(outcome, Unbuffer):
                self.emit("again", outcome.error)
                continue
            if unusable or not isinstance(outcome, Retry):
                return outcome
            first_failed_at = min(first_failed_at, clock.monotonic())
            if len(batch.deliveries) > 1 or not self._may_rerun(outcome.error, first_failed_at):
                return outcome
            self.emit("again", outcome.error)
            if not isinstance(outcome, Overtaken):
                self._back_off(outcome.error, batch.attempts)

    def _confirm(
        self,
        outcome: Retry | Unavailable | Failed,
        batch: MessageBatch,
        store: Completion,
        confirmation: Confirmation,
    ) -> Retry | Unavailable | Failed:
        """Correct an outcome by the store. The transaction may have committed despite its error."""
        # Only a message that was alone in its batch is ever blamed.
        may_blame = needs_confirmation(outcome) and batch.has_one_message
        look_up = confirmation.look_up if may_blame else store.find
        if self.run_steps(look_up()) is not None:
            return Overtaken(_lost_race())
        is_overturned = may_blame and confirmation.overturns(outcome)
        if is_overturned or isinstance(outcome.error, AlreadyCompletedError):
            return Retry(_to_report(outcome.error))
        return outcome

    def _prepare(self, batch: MessageBatch, keys: BatchKeys | None) -> Outcome | None:
        """Decode the messages and find the duplicates; if a message is unusable, return why.

        Every attempt needs that, because the last one may have modified the values.
        """
        batch.has_returned = False
        as_list = self.topic.takes_list
        undecodable = None
        if (decoder := self.topic.decoder) is not None:
            undecodable = batch.decode(partial(self._decode, decoder), as_list=as_list)
        if keys is None:
            return undecodable
        keyless = keys.derive(as_list=as_list, is_decoded=undecodable is None)
        if unusable := undecodable or keyless:
            return unusable
        if self._keys_in_flight is not None and self._turn is None:
            self._take_turn(self._keys_in_flight, keys)
        with untraced():
            reuse = self.run_steps(keys.screen())
        if keys.recorded and self._keys_in_flight is not None:
            self._keys_in_flight.on_recorded(keys.name, keys.recorded)
        return reuse

    def _take_turn(self, keys_in_flight: KeysInFlight, keys: BatchKeys) -> None:
        """Wait for other batches with the same keys, which is neither work nor a retry.

        The turn lasts for all attempts. A later wait could be for a batch that is itself queued
        for one of this batch's documents.
        """
        self._turn = ExitStack()
        if self._turn.enter_context(keys_in_flight.turn(keys.name, keys.claimed, PATIENCE)):
            self._attempt_started_at = clock.monotonic()
            self._budget.restart()

    def _emit_commit(self, batch: MessageBatch) -> None:
        is_counted = batch.handler is not None  # a message for `on_failure` has counted as failed
        for _ in range(batch.skipped_count):
            self.emit("skipped", messages=1 if is_counted else 0)
        if applied := batch.applied_count:
            self.emit("done", messages=applied if is_counted else 0)

    def _decode(self, decoder: Decoder, message: Message) -> object:
        self._decoding_since = clock.monotonic()
        try:
            return decoder.decode(message, self._runner)
        finally:
            self._decoding_since = math.inf

    def _back_off(self, error: BaseException, attempts: int) -> None:
        contention = self._budget.contention
        if not contention.take_head_start():
            clock.sleep(contention.pause_before_rerun(error, attempts).seconds)

    def cancel(self) -> None:
        """Let the attempt in flight finish unless it has to wait, but not rerun. Thread-safe."""
        self._is_cancelled = True

    def _should_yield(self) -> bool:
        return self._is_cancelled or self._is_worker_needed()

    def _keeps_diverging(self, outcome: Outcome) -> bool:
        if not isinstance(outcome, Retry) or isinstance(outcome, Unbuffer):
            return False
        return self._diverging.gives_up_after(outcome.error)

    def _may_rerun(self, error: BaseException, first_failed_at: float) -> bool:
        if self._is_cancelled or not self._budget.remaining:
            return False
        if isinstance(error, ConnectionFailure) or is_dns_outage(error):
            # As from another cluster. A rerun would wait as long again, and could not yield.
            return clock.monotonic() - self._started_at <= PATIENCE
        return clock.monotonic() - first_failed_at <= PATIENCE or not self._should_yield()

    def emit(self, kind: events.Kind, exc: BaseException | None = None, messages: int = 0) -> None:
        """Emit an event about the latest batch, with the number of messages that it settles."""
        events.emit(
            kind,
            app=self.app,
            handler=self.topic.handler.name,
            seconds=clock.monotonic() - self._started_at,
            exc=exc,
            topic=self.topic.name,
            messages=messages,
        )

    def _new_batch(
        self,
        function: Callable[..., object],
        deliveries: Sequence[Delivery],
        handler: Handler | None = None,
    ) -> MessageBatch:
        key = origin_of(deliveries[0].messages[0])
        label = CallLabel.of(self.app, self.topic.handler.name, key)
        # Buffered writes of several messages are sent as one statement, which cannot be split.
        undoes_alone = not self.topic.buffers_writes
        decoder = None if handler is None else self.topic.decoder  # `on_failure` gets the message
        return MessageBatch(
            label,
            self.client,
            function,
            deliveries,
            handler,
            undoes_alone=undoes_alone,
            shows_messages=decoder is None or decoder.passing is Passing.MESSAGE,
        )

    def _attempt(self, batch: MessageBatch, store: Completion) -> Outcome:
        if self._buffered is not None and not isinstance(batch.deliveries[0].argument, Failure):
            self._budget.on_transaction_start()
            steps = self._buffered.run(batch, store, self._budget)
        elif self.topic.uses_transaction:
            self._budget.on_transaction_start()
            steps = Attempt(batch, self.client, store, self._budget).run()
        else:
            steps = batch.call_without_transaction()
        try:
            outcome = self._runner(steps)
        except BaseException as exc:
            batch.spans.end(exc)
            raise
        finally:
            batch.restore_messages()  # for a rerun, a dead letter and the buffer's size
        batch.spans.end(None if isinstance(outcome, Committed) else _to_report(outcome.error))
        return outcome


def _lost_race() -> OperationFailure:
    return OperationFailure(
        "another transaction has processed one of these messages, or a duplicate of it",
        Code.WRITE_CONFLICT.value,
    )


def _to_report(error: BaseException) -> BaseException:
    """Return an attempt's error for logs, events and spans, which name no private class."""
    return _lost_race() if isinstance(error, AlreadyCompletedError) else error
