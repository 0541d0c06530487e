"""A decorated call inside another: it joins that transaction, and rolls back alone if it fails."""

from __future__ import annotations

import time
from itertools import count
from typing import Any

from saferetry._idempotency.invocation import Invocation
from saferetry._idempotency.store import RecordStore
from saferetry._serialization import as_stored
from saferetry._steps import Sleep, Steps, backoff
from saferetry._transaction.base import Transaction, active_scopes
from saferetry.errors import SafeRetryError

_MAX_WAIT = 10  # retry budgets; two nested calls that wait for each other would never end


def run_nested(invocation: Invocation, transaction: Transaction, store: RecordStore) -> Steps[Any]:
    """Run a call within an enclosing handler's transaction, unless it is complete."""
    digest = invocation.identity.digest
    if digest in active_scopes.get():  # `super()` or recursion with the same key
        return (yield invocation.call)
    yield from _wait_for_siblings(invocation, transaction)
    transaction.nested_calls.add(digest)
    try:
        with transaction.savepoint(digest) as savepoint:
            return (yield from _look_up_or_call(invocation, transaction, store, savepoint))
    except SafeRetryError as exc:
        transaction.lifecycle.doom(exc, retry=False)  # even if the enclosing handler catches it
        raise
    finally:
        transaction.nested_calls.discard(digest)


def _wait_for_siblings(invocation: Invocation, transaction: Transaction) -> Steps[None]:
    """Let nested calls take turns, so that none builds on writes that are rolled back later."""
    deadline = time.monotonic() + _MAX_WAIT * transaction.budget.seconds
    for attempt in count(1):
        if not transaction.nested_calls - active_scopes.get():
            return
        if time.monotonic() > deadline:
            raise TimeoutError(
                f"{invocation.identity.handler} waits for another nested call of the same handler, "
                "which does not end"
            )
        yield Sleep(backoff(attempt, maximum=0.05))


def _look_up_or_call(
    invocation: Invocation, transaction: Transaction, store: RecordStore, savepoint: object
) -> Steps[Any]:
    identity = invocation.identity
    record = yield from store.find(identity, transaction.session)
    if record is not None:
        return record["result"]
    fallback = None
    deadline = time.monotonic() + transaction.budget.seconds
    for attempt in count(1):
        try:
            with transaction.savepoint(identity.digest):
                result = yield invocation.call
            break
        except BaseException as exc:
            invocation.restore_arguments()
            if transaction.lifecycle.abort_reason is not None or not isinstance(exc, Exception):
                raise
            if isinstance(exc, invocation.handler.retry_on) and time.monotonic() < deadline:
                yield Sleep(backoff(attempt))
                continue
            fallback = invocation.fallback(exc, attempt)
            if fallback is None:
                raise
            result = yield fallback.call
            break
    result = as_stored(result, identity.handler, transaction.session.client)
    if transaction.write_count(savepoint) or result is not None or fallback is not None:
        yield from store.save(identity, result, transaction.session)
    return result
