"""Gives a single operation its deadline: the enclosing call's, or a share of the poll interval."""

from __future__ import annotations

import math
from collections.abc import Callable
from contextlib import ExitStack
from typing import Any

from pymongo.errors import ExecutionTimeout

from saferetry._deadline import (
    DEADLINE_EXCEEDED,
    Deadline,
    active_deadline,
    cleanup_time,
    take_seconds,
    time_left,
)
from saferetry._driver.binding import transaction_for, transaction_of
from saferetry._driver.operation import Operation
from saferetry._driver.timeouts import capped_timeout
from saferetry._error_codes import Code
from saferetry._retry.client_state import state_of
from saferetry._steps import Steps

# The settings apply to the whole process, so they spare what is long by design: index builds,
# commands, and the `getMore` of a change stream.
_LIMITED_BY_SETTINGS = (
    "aggregate",
    "bulkWrite",
    "commitTransaction",
    "count",
    "delete",
    "distinct",
    "find",
    "findAndModify",
    "insert",
    "update",
)


def run_within_deadline(operation: Operation, send: Callable[[], Any]) -> Steps[Any]:
    """Call `send` under the deadline that applies to the operation, and return its result."""
    state = state_of(operation.client)
    with ExitStack() as stack:
        if active_deadline() is None and not state.settings.disabled:
            share = state.poll_share if operation.name in _LIMITED_BY_SETTINGS else math.inf
            stack.enter_context(Deadline(take_seconds(share)))
        if operation.name == "abortTransaction":
            stack.enter_context(cleanup_time())
        if not time_left() and _is_in_applications_transaction(operation):
            # After a connection error, `with_transaction` would try again for two minutes.
            raise ExecutionTimeout(DEADLINE_EXCEEDED, Code.MAX_TIME_MS_EXPIRED.value)
        stack.enter_context(capped_timeout())
        return (yield send)


def _is_in_applications_transaction(operation: Operation) -> bool:
    session = operation.session
    if session is None or not session.in_transaction:
        return False
    return not (transaction_of(session) or transaction_for(operation.client))
