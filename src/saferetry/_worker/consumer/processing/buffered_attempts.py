"""The attempts of a topic with `buffer_writes`: which of them buffer, and which must run again."""

from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from saferetry._base.error_codes import classify, error_name
from saferetry._base.steps import Steps
from saferetry._base.warn_once import warn_once
from saferetry._client.driver.backend import backend_of
from saferetry._client.driver.held_writes import install_holding
from saferetry._client.driver.types import AnyClient
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.attempt.attempt import Attempt
from saferetry._engine.attempt.model import (
    AlreadyCompletedError,
    Committed,
    Completion,
    Outcome,
    Retry,
    Unavailable,
)
from saferetry._engine.attempt.observers import observers
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.buffering import BufferingTransaction, FlushLimit, RoundTrip
from saferetry._engine.transaction.deployment import deployment_of
from saferetry._worker.consumer.processing.batch import MessageBatch
from saferetry.errors import SafeRetryError

# How many attempts go without buffering after one that it has spoilt. The number doubles each time,
# and halves with each buffered commit.
_MAX_PENALTY = 256
_WARN_AT_PENALTY = 16
# The gain is judged over this many operations of batches that had enough messages to show one.
_SAMPLE_OPERATIONS = 200
_SAMPLE_BATCH_SIZE = 10
_MIN_SAVING = 0.25  # of the round trips
_CAUSES = {
    RoundTrip.STATEMENT: (
        "A read, a find_one_and_update or any other operation that is not held sends the held "
        "writes first, and so does outside_transaction. To read for many messages at once, see "
        "saferetry's docs/performance.md#a-handler-that-reads"
    ),
    RoundTrip.RESULT: (
        "An update or a delete gets a command of its own if its result is read or kept, also by "
        "an ODM"
    ),
    RoundTrip.KIND: (
        "Each change between insert, update and delete in one collection starts a new command. An "
        "upsert can replace an insert whose duplicate key error you do not need"
    ),
    RoundTrip.BULK: "Its transactions hold few writes for each collection",
}


@dataclass(frozen=True, slots=True)
class Unbuffer(Retry):
    """The attempt says nothing about its messages. Run them again at once, without buffering."""


@dataclass(frozen=True, slots=True)
class _BufferedWork:
    label: CallLabel
    call: Callable[[], Any]


class _BufferedAttempt(Attempt):
    """An attempt in a `BufferingTransaction`."""

    transaction: BufferingTransaction

    def __init__(
        self,
        batch: MessageBatch,
        client: AnyClient,
        store: Completion,
        budget: RetryBudget,
        limit: FlushLimit,
    ) -> None:
        def call() -> Any:
            return backend_of(client).run(self.transaction.buffering(batch.call))

        self._limit = limit
        super().__init__(_BufferedWork(batch.label, call), client, store, budget)

    def _new_transaction(self, budget: RetryBudget) -> BufferingTransaction:
        self.transaction = BufferingTransaction(
            self._client, self._work.label, budget, self._is_completed_elsewhere, self._limit
        )
        return self.transaction


class BufferedAttempts:
    """Runs the attempts of one partition, with buffering for as long as it pays."""

    def __init__(self, client: AnyClient) -> None:
        self._client = client
        # Automatic encryption allows only one update in a command.
        self._can_buffer = (
            deployment_of(client).has_round_trips and not client.options.auto_encryption_opts
        )
        self._limit = FlushLimit()
        self._penalty = 1
        self._unbuffered_attempts = 0  # that are still to come
        # Of the current sample.
        self._operations = 0
        self._round_trips = Counter[RoundTrip]()
        if self._can_buffer:
            install_holding()

    def run(self, batch: MessageBatch, store: Completion, budget: RetryBudget) -> Steps[Outcome]:
        """Make one attempt. Its outcome is that of an unbuffered one, or else `Unbuffer`."""
        # A test's observer could neither count buffered writes nor tell their lines.
        if self._unbuffered_attempts or not self._can_buffer or observers:
            self._unbuffered_attempts = max(0, self._unbuffered_attempts - 1)
            return (yield from Attempt(batch, self._client, store, budget).run())
        attempt = _BufferedAttempt(batch, self._client, store, budget, self._limit)
        outcome = yield from attempt.run()
        if isinstance(outcome, Committed):
            self._penalty = max(1, self._penalty // 2)
            self._judge_gain(batch, attempt.transaction)
            return outcome
        if not attempt.transaction.unconfirmed or isinstance(outcome.error, AlreadyCompletedError):
            return outcome
        self._unbuffered_attempts = self._penalty
        self._penalty = min(2 * self._penalty, _MAX_PENALTY)
        if _must_not_rerun_now(outcome):
            return outcome
        if self._unbuffered_attempts >= _WARN_AT_PENALTY:
            _warn_of_little_gain(
                batch.label,
                "its batches keep running again without buffering, last after "
                f"{error_name(outcome.error)}. Remove buffer_writes if the handler catches "
                "duplicate keys, or is async and reads the results of updates or deletes",
            )
        batch.attempts -= 1  # `on_failure` may store the number
        return Unbuffer(outcome.error)

    def _judge_gain(self, batch: MessageBatch, transaction: BufferingTransaction) -> None:
        """Warn if committed batches take nearly as many round trips as without buffering."""
        if sum(len(each.messages) for each in batch.deliveries) < _SAMPLE_BATCH_SIZE:
            return
        self._operations += transaction.operations
        self._round_trips += transaction.round_trips
        if self._operations < _SAMPLE_OPERATIONS:
            return
        round_trips = self._round_trips.total()
        if round_trips > (1 - _MIN_SAVING) * self._operations:
            [(cause, _)] = self._round_trips.most_common(1)
            _warn_of_little_gain(
                batch.label,
                f"{self._operations} operations took {round_trips} round trips. {_CAUSES[cause]}",
            )
        self._operations = 0
        self._round_trips.clear()


def _warn_of_little_gain(label: CallLabel, reason: str) -> None:
    warn_once(
        (label.app, label.handler),
        "%s gains little from buffer_writes: %s",
        label.handler,
        reason,
    )


def _must_not_rerun_now(outcome: Outcome) -> bool:
    """Return whether the server needs the usual backoff, or the handler's ODM rules a rerun out."""
    if not isinstance(outcome, Retry | Unavailable):
        return False
    if isinstance(outcome, Unavailable) and isinstance(outcome.error, SafeRetryError):
        return True
    return classify(outcome.error, has_authenticated=True).may_pass
