"""The retry loop around the attempts of a decorated call or a timer.

No error proves that a transaction did not commit. After any failure the idempotency record is
looked up, and the handler runs again only if there is none. A result is returned only once it is
majority-committed, and an infrastructure error never goes to `on_failure`.
"""

import sys
from abc import ABC, abstractmethod
from functools import cached_property
from itertools import count
from typing import Any, cast

from pymongo.errors import OperationFailure, PyMongoError

from saferetry import events
from saferetry._base import clock
from saferetry._base.deadline import check_deadline, give_up_reserve, time_left
from saferetry._base.error_codes import (
    TRANSACTION_LIMITS,
    Code,
    classify,
    code_of,
    is_cache_overflow,
)
from saferetry._base.steps import Sleep, Steps
from saferetry._client.driver.timeouts import available_time
from saferetry._client.driver.types import AnyClient, Document
from saferetry._client.retry.client_state import new_paced_call, state_of
from saferetry._client.retry.operation_budget import has_outer_retries
from saferetry._client.retry.pacing import PacedCall
from saferetry._client.retry.retry_log import CallLabel, current_retry_log
from saferetry._engine.attempt.attempt import Attempt, DivergingReplays
from saferetry._engine.attempt.confirmation import Confirmation, needs_confirmation
from saferetry._engine.attempt.crowding import warn_of_long_wait
from saferetry._engine.attempt.model import (
    AlreadyCompletedError,
    Committed,
    Completion,
    Failed,
    ForcedRerun,
    Outcome,
    Retry,
    Unavailable,
    UnitOfWork,
)
from saferetry._engine.attempt.slow_secrets import note_stretching
from saferetry._engine.attempt.unfinished import describe_unfinished
from saferetry._engine.attempt.verdict import Verdict, decide
from saferetry._engine.transaction.budget import RetryBudget

# What a pause for `retry_on` adds to the backoff of a rerun, so that a service which stays down is
# asked about once a second, and a brief failure costs little time.
_RETRY_ON_RATIO = 0.25  # of the time since the first such failure
_MAX_RETRY_ON_PAUSE = 1.1  # seconds


class Call(ABC):
    """A `UnitOfWork` that an `Executor` repeats. The defaults suit one without arguments.

    Attributes:
        label: the name of the work.
        retry_on: the handler's own exceptions after which the call is retried.
        has_begun: whether the function has been called, be it for another part of the same batch.
        is_queued: whether the call comes from a queue, as a timer does. The queue reports the
            outcome, and needs the call marked as complete even if it has done nothing.
    """

    label: CallLabel
    retry_on: tuple[type[Exception], ...] = ()
    has_begun = False
    is_queued = False

    @abstractmethod
    def call(self) -> Any:
        """Run the user's code; an async handler returns an awaitable."""

    @property
    def message_count(self) -> int:
        """How many Kafka messages the call has."""
        return 0

    def callers_positions(self) -> list[str]:
        """Return the positions of the Kafka messages that the caller has passed."""
        return []

    def result_of(self, _record: Document, /) -> Any:
        """Return the result of a call that is complete."""
        return None

    def restore_arguments(self) -> None:
        """Undo an attempt's changes to the arguments."""
        return

    def on_lost_attempt(self) -> None:
        """Note that the latest attempt has neither committed nor failed."""
        return

    def excusing_interruption(self, budget: RetryBudget, /) -> type[BaseException] | None:
        """Return what has interrupted a long wait for MongoDB, if that excuses a failure."""
        return budget.history.stall_ended_by

    def fallback(self, _exc: Exception, _attempts: int, /) -> UnitOfWork | None:
        """Return the work that takes the place of a failed call, if there is any."""
        return None


class Executor:
    """All attempts of one top-level call, including those of its `on_failure`."""

    _first_retry_on: float | None = None  # a `_working_time`
    _outage: BaseException | None = None  # the next attempt's `earlier_outage`

    def __init__(self, call: Call, client: AnyClient, completion: Completion) -> None:
        self._call = call
        self._client = client
        self._completion = completion
        self._budget = RetryBudget(state_of(client).settings.handler_retry_ms / 1000)
        self._retry_log = self._budget.log
        self._retry_log.label = call.label
        self._retried_error: BaseException | None = None  # what is raised at the deadline
        self._fallback: UnitOfWork | None = None
        self._started = clock.monotonic()
        self._attempts = 0
        self._diverging = DivergingReplays()
        self._last_attempt_seconds = 0.0
        self.may_have_committed = False
        self._failed_after_writing = False
        self._callers_error = sys.exception()

    def run(self, *, is_batch: bool = False) -> Steps[Any]:
        """Run the handler until its effects are committed, and return its result."""
        token = has_outer_retries.set(True)
        try:
            result = yield from self._run()
        except BaseException as exc:
            self._call.restore_arguments()
            if isinstance(exc, Exception):
                self._report_failure(exc)
            raise
        finally:
            self._budget.contention.release(self._budget)
            has_outer_retries.reset(token)
        if is_batch:
            warn_of_long_wait(self._call.label, self._budget.contention)
        return result

    def _run(self) -> Steps[Any]:
        needs_backoff = False
        while True:
            record = yield from self._look_up()
            if record is None and needs_backoff and not self._budget.contention.take_head_start():
                yield from self._pause(self._backoff(), is_first_retry=self._attempts == 1)
                record = yield from self._look_up()  # a concurrent call may have finished
            if record is not None:
                self._emit("done" if self._attempts else "skipped")
                return self._call.result_of(record)

            confirmation = Confirmation(self._client, self._completion)
            outcome = yield from self._attempt()
            if isinstance(outcome, Committed):
                self._emit("done")
                return outcome.result
            if isinstance(outcome, ForcedRerun):
                self._attempts -= 1
                needs_backoff = False
                continue
            # A first attempt gets a second one even if it was slow enough to use up the budget.
            needs_backoff = isinstance(outcome, Retry) and self._may_retry(
                outcome.error, needs_budget=self._attempts > 1
            )
            record = yield from self._look_up_after(
                outcome, confirmation, is_final=not needs_backoff
            )
            if record is not None:
                self._emit("done")
                return self._call.result_of(record)
            if confirmation.overturns(outcome):
                check_deadline()
                if not self._may_retry(outcome.error, needs_budget=self._attempts > 1):
                    raise self._with_unknown_outcome(outcome.error)
            elif isinstance(outcome, Failed):
                yield from self._handle_failure(outcome)
            elif not needs_backoff:
                raise self._with_unknown_outcome(outcome.error)

    def _attempt(self) -> Steps[Outcome]:
        self._attempts += 1
        self._retried_error = None
        started = self._working_time()
        attempt = Attempt(
            self._fallback or self._call,
            self._client,
            self._completion,
            self._budget,
            always_save=self._fallback is not None or self._call.is_queued,
            earlier_outage=self._outage,
        )
        outcome = yield from attempt.run()
        self._outage = None
        # Within the budget, a rerun may rightly do nothing, as when a rival has filled a cache.
        if isinstance(outcome, Retry) and attempt.has_touched_data and not self._budget.remaining:
            self._outage = outcome.error
        self._last_attempt_seconds = self._working_time() - started
        if self._attempts > 1 and isinstance(outcome, Committed | Failed):
            self._pace.resume_others()
        self.may_have_committed |= attempt.may_have_committed
        if isinstance(outcome, Retry) and not self.may_have_committed:
            self._call.on_lost_attempt()
        self._failed_after_writing = attempt.failed_after_writing
        return outcome

    def _working_time(self) -> float:
        """Return a monotonic time that stands still while the call waits for other calls."""
        return clock.monotonic() - self._budget.contention.seconds_waited

    def _look_up(self, confirmation: Confirmation | None = None) -> Steps[Document | None]:
        """Return the majority-committed record, retrying transient errors within the budget.

        Args:
            confirmation: if given, wait for a commit that is under way.
        """
        find = self._completion.find if confirmation is None else confirmation.look_up
        for failures in count():
            token = current_retry_log.set(self._retry_log)
            try:
                check_deadline()
                # The call reports its own events.
                with events.suppressed(), self._budget.covering_pool_waits(self._client):
                    yield from self._completion.prepare()
                    record = yield from find()
                break
            except PyMongoError as exc:
                if self._retried_error is not None and not time_left():
                    error = self._with_unknown_outcome(self._retried_error)
                    raise error from error.__cause__
                if not (classify(exc).is_retryable and self._may_retry(exc, needs_budget=True)):
                    self._with_unknown_outcome(exc)
                    raise
            finally:
                current_retry_log.reset(token)
            yield from self._pause(self._backoff(failures), is_first_retry=not failures)
        if failures:
            self._pace.resume_others()
        return record

    def _look_up_after(
        self, outcome: Retry | Unavailable | Failed, confirmation: Confirmation, *, is_final: bool
    ) -> Steps[Document | None]:
        """Wait for the record if an unsuccessful attempt suggests that there may be one.

        The attempt may have committed after all, or may have failed only because a concurrent
        call with the same key had done the work.
        """
        gives_up = is_final and isinstance(outcome, Retry)
        if not (self.may_have_committed or gives_up or needs_confirmation(outcome)):
            return None
        try:
            return (yield from self._look_up(confirmation))
        except PyMongoError as exc:
            if isinstance(outcome, Failed) or not classify(outcome.error).is_infrastructure:
                raise exc from outcome.error
        raise self._with_unknown_outcome(outcome.error)

    def _handle_failure(self, failed: Failed) -> Steps[None]:
        """Prepare another attempt for `retry_on` or `on_failure`, or raise the error."""
        exc = failed.error
        if code_of(exc) == Code.TRANSACTION_TOO_LARGE_FOR_CACHE:
            exc.add_note(f"saferetry: {self._describe_excess()}")
        elif remedy := TRANSACTION_LIMITS.get(code_of(exc)):
            exc.add_note(f"saferetry: {remedy}")
        elif failed.was_swallowed:
            exc.add_note(
                "saferetry: the handler continued after this error, but its transaction cannot: "
                "nothing was committed."
            )
        if self._fallback is None:
            verdict = decide(
                failed,
                self._call.retry_on,
                has_time=self._budget.allows_retry_on(self._started),
                stall_ended_by=self._call.excusing_interruption(self._budget),
                callers_error=self._callers_error,
            )
            if verdict is Verdict.RETRY:
                give_up_reserve()
                # If the attempt itself has outlasted the call's share, the deadline is the cause.
                self._retried_error = exc if time_left() else None
                self._report_retry(exc)
                yield self._backoff_for_retry_on()
                return
            if verdict is Verdict.FAIL:
                self._fallback = self._call.fallback(cast("Exception", exc), self._attempts)
            if self._fallback is not None:
                self._emit("failed", exc)
                return
        # The commit of an earlier attempt may still be on its way to the server.
        raise self._with_unknown_outcome(exc) if self.may_have_committed else exc

    def _may_retry(self, error: BaseException, *, needs_budget: bool) -> bool:
        """Return whether to try again after this error, and if so emit the event."""
        if code_of(error) == Code.WRITE_CONFLICT:
            self._budget.extend_for_contention()
        if self._budget.is_cancelled or self._diverging.gives_up_after(error):
            return False
        if not time_left() or (needs_budget and not self._budget.allows_rerun):
            return False
        if classify(error).may_pass:
            self._retried_error = error
        self._report_retry(error)
        return True

    def _report_retry(self, error: BaseException) -> None:
        self._emit("again", None if isinstance(error, AlreadyCompletedError) else error)
        started = self._started + self._budget.contention.seconds_waited
        self._retry_log.warn_if_overdue(error, self._attempts, started, is_rerun=True)

    @cached_property
    def _pace(self) -> PacedCall:
        return new_paced_call(self._client)

    def _pause(self, wait: Sleep, *, is_first_retry: bool) -> Steps[None]:
        """Wait before a lookup or a rerun, and for other calls if many have the same outage."""
        error, budget = self._retried_error, self._budget
        if error is None or code_of(error) == Code.WRITE_CONFLICT:  # conflicts have their queues
            yield wait
            return
        yield from self._pace.pause(
            wait,
            error,
            self._retry_log.namespace,
            lambda: budget.remaining,
            may_wait=not is_first_retry,
        )

    def _backoff(self, failed_lookups: int = 0) -> Sleep:
        """Return a wait that scales with the lost attempt, so that slow handlers spread out."""
        lost = min(self._last_attempt_seconds, self._budget.remaining)
        attempt = max(1, self._attempts) + failed_lookups
        return self._budget.contention.pause_before_rerun(self._retried_error, attempt, lost)

    def _backoff_for_retry_on(self) -> Sleep:
        """Return a longer wait, but leave half of the remaining time for further attempts."""
        now = self._working_time()
        if self._first_retry_on is None:
            self._first_retry_on = now
        usual = self._backoff().seconds
        longer = usual + min(_RETRY_ON_RATIO * (now - self._first_retry_on), _MAX_RETRY_ON_PAUSE)
        remaining = min(self._started + self._budget.seconds - now, available_time())
        return Sleep(max(usual, min(longer, remaining / 2)))

    def _with_unknown_outcome(self, exc: BaseException) -> BaseException:
        """Return the error for the caller, with a note that the call can be repeated."""
        if isinstance(exc, AlreadyCompletedError):
            exc = OperationFailure(
                "the record of a concurrent call did not become durable", Code.WRITE_CONFLICT.value
            )
        if classify(exc).may_pass:
            exc.__notes__ = []  # a note on a single operation would mislead about the whole call
        if is_cache_overflow(exc) and not self.may_have_committed:
            exc.add_note(
                "saferetry: MongoDB's cache was full, and this call has committed nothing. Unless "
                f"the server is overloaded, {self._describe_excess()}"
            )
            return exc
        is_conflict = code_of(exc) == Code.WRITE_CONFLICT
        if is_conflict and self._budget.history.changed_replays:
            exc.add_note(
                "saferetry: others kept changing what the handler had read before it could write. "
                "Read only the fields that it needs, with a projection, or write first: "
                "find_one_and_update locks the document as it reads it."
            )
        if is_conflict and self._call.message_count > 1:
            exc.add_note(
                "saferetry: MongoDB can also report a write conflict if a very large batch does "
                "not fit into its cache. In that case, poll fewer messages."
            )
        note_stretching(exc, self._budget.history)
        exc.add_note(f"saferetry: {self._describe_outcome()}")
        return exc

    def _describe_excess(self) -> str:
        if self._call.message_count > 1:
            return "this batch is too large for one transaction: poll fewer messages."
        return TRANSACTION_LIMITS[Code.TRANSACTION_TOO_LARGE_FOR_CACHE]

    def _describe_outcome(self) -> str:
        seconds = f"{clock.monotonic() - self._started:.0f} s"
        if not self._call.has_begun:
            return (
                f"this call has not run the function: it gave up after {seconds}. It can be "
                "repeated, because any earlier call's writes are committed all or not at all."
            )
        attempts = "1 attempt" if self._attempts == 1 else f"{self._attempts} attempts"
        effort = f"gave up after {seconds}"
        if self._attempts:  # otherwise they belonged to an earlier part of a divided batch
            effort = f"the function had {attempts} in {seconds}"
        return (
            f"{effort}. The outcome is unknown: the handler's writes are committed all or not at "
            "all, and the call can be repeated."
        )

    def _report_failure(self, exc: Exception) -> None:
        """Emit the event for the caller's error, and name the messages if they are not to blame."""
        advice = ""
        if classify(exc).is_infrastructure:
            positions = self._call.callers_positions()
            advice = describe_unfinished(positions)
            has_timed_out = self._budget.history.timeouts and getattr(exc, "timeout", False)
            if len(positions) > 1 and has_timed_out:
                limit = "raise SAFERETRY_HANDLER_RETRY_MS" if time_left() else "extend the deadline"
                exc.add_note(
                    "saferetry: if MongoDB is healthy, this batch is too slow and will fail again. "
                    f"Poll fewer messages, or {limit}."
                )
        if advice:
            exc.add_note(f"saferetry: {advice}.")
        self._emit("failed", exc, f"; {advice}" if advice else "")

    def _emit(self, kind: events.Kind, exc: BaseException | None = None, remark: str = "") -> None:
        if kind == "failed" and self._failed_after_writing and not self.may_have_committed:
            remark = f"; its writes were rolled back{remark}"
        if events.is_observed(kind) and (kind == "again" or not self._call.is_queued):
            events.emit(
                kind,
                app=self._call.label.app,
                handler=self._call.label.handler,
                seconds=clock.monotonic() - self._started,
                exc=exc,
                detail=self._retry_log.describe(self._attempts) + remark,
            )
