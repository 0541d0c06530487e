"""A decorated call inside another: it joins that transaction, and rolls back alone if it fails."""

import math
import sys
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial
from itertools import count
from typing import Any, cast

from saferetry import events
from saferetry._base import backoff, clock
from saferetry._base.blame import UnusableValueError
from saferetry._base.deadline import (
    DeadlineExceededError,
    check_deadline,
    give_up_reserve,
    sleep_or_expire,
    time_left,
)
from saferetry._base.steps import Steps
from saferetry._client.driver.binding import run_outside_transaction
from saferetry._client.driver.types import AnyClient
from saferetry._client.poll_budget.call_deadline import nested_deadline
from saferetry._client.retry.retry_log import RetryLog
from saferetry._engine.attempt.exits import report_failure
from saferetry._engine.attempt.model import AlreadyCompletedError, Failed
from saferetry._engine.attempt.observers import observers
from saferetry._engine.attempt.recording import (
    as_bookkeeping,
    has_done_work,
    has_only_read,
)
from saferetry._engine.attempt.slow_secrets import count_stretching
from saferetry._engine.attempt.verdict import Verdict, decide
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.scopes import active_scopes
from saferetry._engine.transaction.state import AttemptAborted
from saferetry._handlers.idempotency.invocation import Invocation
from saferetry._handlers.idempotency.record import prepare_result, record_without_work
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._handlers.identity.call import CallIdentity
from saferetry.errors import SafeRetryError


def run_nested(invocation: Invocation, transaction: Transaction, store: RecordStore) -> Steps[Any]:
    """Run a call within an enclosing handler's transaction, unless it is complete.

    If its own timeout passes, the enclosing call fails too, as after any other transient error
    that retrying has not overcome.
    """
    store.add_follow_up(transaction)
    steps = _run_in_savepoint(invocation, transaction, store)
    timeout = invocation.handler.timeout
    if timeout == math.inf:
        return (yield from steps)
    deadline = nested_deadline(timeout)
    with deadline:
        try:
            result = yield from steps
            check_deadline()  # the handler may have caught the error of a write that was not sent
        except Exception, AttemptAborted:
            if not time_left():
                transaction.lifecycle.doom(DeadlineExceededError(deadline.stop_work()), retry=True)
                transaction.budget.cancel()  # a rerun would start the timeout again
            raise
    return result


def _run_in_savepoint(
    invocation: Invocation, transaction: Transaction, store: RecordStore
) -> Steps[Any]:
    digest = invocation.identity.label.digest
    if digest in active_scopes.get():  # `super()` or recursion with the same key
        return (yield invocation.call)
    register = partial(transaction.nested_calls.add, digest)
    yield from transaction.enter_alone(register, invocation.identity.handler)
    try:
        with transaction.savepoint(digest) as savepoint:
            return (yield from _look_up_or_call(invocation, transaction, store, savepoint))
    except SafeRetryError as exc:
        transaction.lifecycle.doom(exc, retry=False)  # even if the enclosing handler catches it
        raise
    except AlreadyCompletedError as exc:
        transaction.lifecycle.doom(exc, retry=True)
        raise
    finally:
        transaction.nested_calls.discard(digest)
        if seconds := invocation.identity.seconds_stretching:
            count_stretching(seconds, invocation.identity.label, transaction.budget.history)


def _look_up_or_call(
    invocation: Invocation, transaction: Transaction, store: RecordStore, savepoint: object
) -> Steps[Any]:
    identity = invocation.identity
    callers_error = sys.exception()
    record = yield from store.find(identity, transaction.session)
    if record is not None:
        return invocation.result_of(record)
    started = clock.monotonic()
    for attempt in count(1):
        has_returned = False
        try:
            with transaction.savepoint(identity.label.digest) as own_savepoint:
                result = yield from _call(invocation, transaction, own_savepoint)
                has_returned = True
                value, stored = prepare_result(identity, result, store.client)
                if has_done_work(transaction, savepoint, result):
                    yield from store.save(identity, stored, transaction.session)
                elif recorded := record_without_work(identity, transaction, savepoint):
                    is_read = has_only_read(transaction, savepoint)
                    with as_bookkeeping() if is_read else nullcontext():
                        yield from store.save(recorded, stored, transaction.session)
                return value
        except BaseException as exc:
            if has_returned and not isinstance(exc, UnusableValueError):
                raise  # saving the record has failed, which is not the handler's failure
            invocation.restore_arguments()
            if transaction.lifecycle.abort_reason is not None:
                raise
            verdict = decide(
                Failed(exc),
                invocation.retry_on,
                has_time=transaction.budget.allows_retry_on(started),
                stall_ended_by=invocation.excusing_interruption(transaction.budget),
                callers_error=callers_error,
            )
            if verdict is Verdict.RETRY:
                give_up_reserve()
                yield from _report("again", identity, store, exc, attempt=attempt, started=started)
                yield from sleep_or_expire(backoff.TRANSACTION.after(attempt))
                continue
            if verdict is not Verdict.FAIL:
                raise
            fallback = invocation.fallback(cast("Exception", exc), attempt)
            if fallback is None:
                raise
            yield from _report("failed", identity, store, exc, attempt=attempt, started=started)
            result = yield fallback.call
            break
    value, stored = prepare_result(identity, result, store.client)
    yield from store.save(identity, stored, transaction.session)
    return value


def _call(invocation: Invocation, transaction: Transaction, savepoint: object) -> Steps[Any]:
    """Call the handler, and let its failure count only if what it has read is durable.

    The commit proves that for the statements that it includes. Those of a call that has written
    are about to be left out.
    """
    try:
        return (yield invocation.call)
    except SystemExit as exc:
        if has_done_work(transaction, savepoint, None):
            report_failure(exc)
        raise
    except Exception as exc:
        if has_done_work(transaction, savepoint, None):
            report_failure(exc)
            for observer in observers:
                observer.on_undone_writes(invocation, transaction, savepoint, exc)
        if transaction.write_count(savepoint):
            yield from transaction.confirm_reads()
            transaction.lifecycle.interrupt_if_doomed()
        raise


def _report(
    kind: events.Kind,
    identity: CallIdentity,
    store: RecordStore,
    exc: BaseException,
    *,
    attempt: int,
    started: float,
) -> Steps[None]:
    log = RetryLog()
    log.label = identity.label
    emit = partial(
        events.emit,
        kind,
        app=identity.app,
        handler=identity.handler,
        seconds=clock.monotonic() - started,
        exc=exc,
        detail=log.describe(attempt),
    )
    yield from emit_outside_transaction(emit, store.client)


def emit_outside_transaction(emit: Callable[[], None], client: AnyClient) -> Steps[None]:
    """Emit an event outside any enclosing transaction, which a listener's writes must not join."""

    def steps() -> Steps[None]:
        yield emit

    yield partial(run_outside_transaction, steps(), client)
