"""The retry loop around the attempts of a decorated call.

No error proves that a transaction did not commit. After any failure the idempotency record is
looked up, and the handler runs again only if there is none.
"""

from __future__ import annotations

import time
from typing import Any

from pymongo.errors import PyMongoError

from saferetry import events
from saferetry._driver.binding import bound_session, transaction_of
from saferetry._driver.timeouts import independent_timeout
from saferetry._driver.types import Document
from saferetry._error_codes import TRANSACTION_LIMITS, Code, code_of, is_transient
from saferetry._idempotency.attempt import Attempt, replay_keeps_diverging
from saferetry._idempotency.invocation import Fallback, Invocation
from saferetry._idempotency.model import Committed, Failed, Outcome, Retry
from saferetry._idempotency.nested import run_nested
from saferetry._idempotency.store import RecordStore
from saferetry._retry.client_state import state_of
from saferetry._steps import Sleep, Steps, backoff
from saferetry._transaction.base import Transaction
from saferetry._transaction.budget import RetryBudget
from saferetry.errors import RefusedInRecordError

_INITIAL_BACKOFF = 0.001  # seconds
_MAX_BACKOFF = 0.5  # seconds
_FINAL_LOOKUP_TIMEOUT = 20.0  # seconds


def run_once(invocation: Invocation, store: RecordStore) -> Steps[Any]:
    """Run a call unless it is complete, and return its new or stored result."""
    session = bound_session(store.client)
    if session is None:
        return (yield from Executor(invocation, store).run())
    transaction = transaction_of(session)
    if not isinstance(transaction, Transaction):
        raise RefusedInRecordError(
            "an idempotent handler was called inside `session.bind()`: call it outside"
        )
    return (yield from run_nested(invocation, transaction, store))


class Executor:
    """All attempts of one top-level call, including those of its `on_failure`."""

    def __init__(self, invocation: Invocation, store: RecordStore) -> None:
        self._invocation = invocation
        self._identity = invocation.identity
        self._store = store
        self._budget = RetryBudget(state_of(store.client).settings.record_ms / 1000)
        self._fallback: Fallback | None = None
        self._started = time.monotonic()
        self._attempts = 0
        self._last_attempt_seconds = 0.0

    def run(self) -> Steps[Any]:
        """Run the handler until its effects are committed, and return its result."""
        try:
            return (yield from self._run())
        except BaseException as exc:
            self._invocation.restore_arguments()
            if isinstance(exc, Exception):
                self._emit("failed", exc)
            raise

    def _run(self) -> Steps[Any]:
        needs_backoff = False
        while True:
            record = yield from self._look_up()
            if record is None and needs_backoff:
                yield self._backoff()
                record = yield from self._look_up()  # a concurrent call may have finished
            if record is not None:
                self._emit("done" if self._attempts else "skipped")
                return self._invocation.result_of(record)

            outcome = yield from self._attempt()
            if isinstance(outcome, Committed):
                self._emit("done")
                return outcome.result
            # A first attempt gets a second one even if it was slow enough to use up the budget.
            needs_backoff = isinstance(outcome, Retry) and self._may_retry(
                outcome.error, needs_budget=self._attempts > 1
            )
            if needs_backoff or outcome.error is None:
                continue

            record = yield from self._final_lookup(outcome)
            if record is not None:
                return self._invocation.result_of(record)
            if isinstance(outcome, Retry):  # a transient error never goes to `on_failure`
                self._note_unknown_outcome(outcome.error)
                raise outcome.error
            yield from self._handle_failure(outcome)

    def _attempt(self) -> Steps[Outcome]:
        self._attempts += 1
        started = time.monotonic()
        attempt = Attempt(
            self._fallback or self._invocation,
            self._store.client,
            self._store,
            self._budget,
            always_save=self._fallback is not None,
        )
        outcome = yield from attempt.run()
        self._last_attempt_seconds = time.monotonic() - started
        return outcome

    def _look_up(self) -> Steps[Document | None]:
        """Return the majority-committed record, retrying transient errors within the budget."""
        while True:
            try:
                with events.suppressed():  # the call reports its own events
                    yield from self._store.prepare()
                    return (yield from self._store.find(self._identity))
            except PyMongoError as exc:
                if not is_transient(exc):
                    raise
                if not self._may_retry(exc, needs_budget=True):
                    self._note_unknown_outcome(exc)
                    raise
            yield self._backoff()

    def _final_lookup(self, outcome: Retry | Failed) -> Steps[Document | None]:
        """Look for the record once more before an error becomes final.

        The attempt may have committed after all, or may have failed only because a concurrent
        call with the same key had done the work.
        """
        try:
            with independent_timeout(_FINAL_LOOKUP_TIMEOUT, at_least=1.0), events.suppressed():
                return (yield from self._store.find(self._identity, local=True))
        except PyMongoError as exc:
            if isinstance(outcome, Retry):
                return None
            self._note_unknown_outcome(exc)
            raise exc from outcome.error

    def _handle_failure(self, failed: Failed) -> Steps[None]:
        """Prepare another attempt for `retry_on` or `on_failure`, or raise the error."""
        exc = failed.error
        if remedy := TRANSACTION_LIMITS.get(code_of(exc)):
            exc.add_note(f"saferetry: {remedy}")
        elif failed.was_swallowed:
            exc.add_note(
                "saferetry: the handler continued after this error, but its transaction cannot: "
                "nothing was committed."
            )
        if self._fallback is not None or not isinstance(exc, Exception):
            raise exc
        has_time = time.monotonic() - self._started < self._budget.seconds
        if isinstance(exc, self._invocation.handler.retry_on) and has_time:
            self._emit("again", exc)
            yield self._backoff()
            return
        self._fallback = self._invocation.fallback(exc, self._attempts)
        if self._fallback is None:
            raise exc
        self._emit("failed", exc)

    def _may_retry(self, error: BaseException | None, *, needs_budget: bool) -> bool:
        """Return whether to try again after this error, and if so emit the event."""
        if code_of(error) == Code.WRITE_CONFLICT:
            self._budget.extend()  # whoever holds the document is making progress
        if replay_keeps_diverging(error, self._attempts):
            return False
        if error is not None and needs_budget and not self._budget.remaining:
            return False
        self._emit("again", error)
        return True

    def _backoff(self) -> Sleep:
        """Return a wait that scales with the lost attempt, so that slow handlers take turns."""
        lost = min(self._last_attempt_seconds, self._budget.remaining)
        attempt = max(1, self._attempts)
        return Sleep(backoff(attempt, _INITIAL_BACKOFF + lost, max(_MAX_BACKOFF, lost)))

    def _note_unknown_outcome(self, exc: BaseException) -> None:
        if is_transient(exc):
            exc.__notes__ = []  # a note on a single operation would mislead about the whole call
        seconds = time.monotonic() - self._started
        exc.add_note(
            f"saferetry: {self._attempts} attempts in {seconds:.0f} s. The handler's writes are "
            "committed all or not at all, and the call can be repeated."
        )

    def _emit(self, kind: events.Kind, exc: BaseException | None = None) -> None:
        identity = self._identity
        seconds = time.monotonic() - self._started
        events.emit(kind, app=identity.app, handler=identity.handler, seconds=seconds, exc=exc)
