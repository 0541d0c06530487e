"""The injected `maxTimeMS`, which makes the server stop work that the client no longer awaits.

A socket timeout ends only the waiting. Without a limit, each retry leaves a copy running.
"""

from __future__ import annotations

import time

from saferetry._driver.operation import Operation
from saferetry._driver.types import Document

MAX_TIME_RATIO = 0.95  # of the socket timeout, so that the server gives up before the client
_LARGEST_MAX_TIME_MS = 2**31 - 1


def max_time_ms(
    command: Document,
    operation: Operation,
    socket_timeout: float,
    deadline: float,
    *,
    is_resend: bool,
) -> int | None:
    """Return the limit for a command outside a transaction, or None if it must not have one.

    Args:
        command: the command that is about to be sent.
        operation: the operation that it belongs to.
        socket_timeout: seconds.
        deadline: the monotonic time at which retrying ends.
        is_resend: whether the command has been sent before.
    """
    seconds = MAX_TIME_RATIO * socket_timeout
    if operation.is_read:
        if is_resend or not has_single_reply(command, operation.name):
            return None
    elif "txnNumber" not in command:
        return None  # a limit could leave a non-retryable write partly applied
    elif operation.bulk is not None or is_resend:
        seconds = max(seconds, deadline - time.monotonic())
    return min(int(seconds * 1000), _LARGEST_MAX_TIME_MS)


def has_single_reply(command: Document, operation_name: str) -> bool:
    """Return whether a read ends with its first reply; a cursor's limit spans all its batches."""
    name = next(iter(command))
    if name in ("count", "distinct") or "singleBatch" in command:
        return True
    return name == "aggregate" and operation_name == "count"
