"""Runs a decorated call in a transaction of its own, or in that of the handler around it."""

from collections.abc import Callable
from functools import partial
from typing import Any

from saferetry import events
from saferetry._base.steps import Steps
from saferetry._client.driver.binding import bound_session, transaction_of
from saferetry._client.driver.types import AnyClient
from saferetry._client.poll_budget.call_deadline import deadline_for
from saferetry._engine.attempt.executor import Executor
from saferetry._engine.attempt.model import Failure
from saferetry._engine.transaction.base import Transaction
from saferetry._handlers.idempotency.invocation import Invocation
from saferetry._handlers.idempotency.nested import emit_outside_transaction, run_nested
from saferetry._handlers.idempotency.record import CallRecord
from saferetry._handlers.idempotency.store import RecordStore
from saferetry.errors import TransactionUsageError


def run_once(invocation: Invocation, store: RecordStore) -> Steps[Any]:
    """Run a call unless it is complete, and return its new or stored result."""
    invocation.records = store
    session = bound_session(store.client)
    if session is None:
        messages = invocation.message_count
        with deadline_for(store.client, units=messages, timeout=invocation.handler.timeout):
            executor = Executor(invocation, store.client, CallRecord(store, invocation.identity))
            return (yield from executor.run(is_batch=messages > 1))
    transaction = transaction_of(session)
    if not isinstance(transaction, Transaction):
        raise TransactionUsageError(
            "an idempotent handler was called inside `session.bind()`: call it outside"
        )
    return (yield from run_nested(invocation, transaction, store))


def fail_without_key(
    app: str, failure: Failure, on_failure: Callable[[Failure], Any], client: AnyClient
) -> Steps[Any]:
    """Report a call whose key cannot be derived, and return the result of its `on_failure`."""
    emit = partial(
        events.emit,
        "failed",
        app=app,
        handler=failure.handler,
        seconds=0.0,
        exc=failure.exception,
        detail="its key could not be derived",
    )
    yield from emit_outside_transaction(emit, client)
    return (yield partial(on_failure, failure))
