"""Gives a single operation its deadline: the enclosing call's, or shares of the poll interval."""

from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from pymongo.errors import PyMongoError

from saferetry._base.deadline import active_deadline, cleanup_time, stop_transaction_if_late
from saferetry._base.steps import Steps
from saferetry._client.driver.binding import transaction_for, transaction_of
from saferetry._client.driver.operation import Operation
from saferetry._client.driver.timeouts import capped_timeout
from saferetry._client.poll_budget.call_deadline import deadline_for, limits_of

# The settings apply to the whole process, so they spare what is long by design: the `getMore` of a
# change stream, and changes to collections and indexes, which wait for a build or a lock.
_EXEMPT_FROM_SETTINGS = (
    "create",
    "createIndexes",
    "createSearchIndexes",
    "drop",
    "dropDatabase",
    "dropIndexes",
    "dropSearchIndexes",
    "getMore",
    "rename",
    "updateSearchIndex",
)


def run_within_deadline(operation: Operation, send: Callable[[], Any]) -> Steps[Any]:
    """Call `send` under the deadline that applies to the operation, and return its result."""
    units = 1 if operation.bulk is None else operation.bulk.size
    with ExitStack() as stack:
        if (enclosing := active_deadline()) is not None:
            enclosing.allow_for(units)
        elif not limits_of(operation.client).settings.disabled:
            is_exempt = operation.name in _EXEMPT_FROM_SETTINGS or operation.is_raw_command
            stack.enter_context(
                deadline_for(operation.client, units=units, uses_settings=not is_exempt)
            )
        if operation.name == "abortTransaction":
            stack.enter_context(cleanup_time())
        deadline = active_deadline()
        if deadline is None:
            return (yield send)
        if _is_in_applications_transaction(operation):
            stop_transaction_if_late()
        stack.enter_context(capped_timeout())
        try:
            return (yield send)
        except PyMongoError as exc:
            deadline.explain(exc)  # the application may catch it within the deadline's block
            raise


def _is_in_applications_transaction(operation: Operation) -> bool:
    session = operation.session
    if session is None or not session.in_transaction:
        return False
    return not (transaction_of(session) or transaction_for(operation.client))
