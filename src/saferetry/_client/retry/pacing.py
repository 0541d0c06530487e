"""Keeps a client's retries from growing with the number of calls that are failing.

A backoff slows down one call, but a thousand calls that each pause for a second still send a
thousand retries a second. Calls that fail in the same way therefore also wait for each other, and
together retry at a constant rate. Each gets a last try before its time ends, and each that gets
through resumes others.

Waiting must not harm a call that could succeed, or any other client. These calls do not wait:

- a call before its first retry, because a single failure says little, and before its last try;
- an operation that has timed out, or found no server or free connection, and so is slow already;
- a rerun that `retry_on` causes, because such errors may have nothing in common;
- a call that may hold locks. A commit waits only if its error shows that the transaction has ended.

The client cannot tell a collection's shards apart. While one shard keeps rejecting writes, a call
that gets the same error twice from another shard therefore waits too.
"""

import math
import os
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple
from weakref import WeakValueDictionary

from pymongo.errors import (
    ConnectionFailure,
    NetworkTimeout,
    ServerSelectionTimeoutError,
    WaitQueueTimeoutError,
)

from saferetry._base import backoff, clock
from saferetry._base.error_codes import Fault, classify, code_of
from saferetry._base.steps import Sleep, Steps, Wakeup
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.outside import is_in_handler
from saferetry._client.driver.timeouts import available_time
from saferetry._client.driver.types import AnyClient

_UNPACED_CALLS = 10  # that may back off at a time, each by its own schedule
_SLICE = 1.0  # seconds after which a wait adapts to the number of calls, or to a cancellation
_LAST_TRY = 1.0  # seconds of a call's time that are kept for it, or half if it has less than two

# How many calls are resumed by each that gets through. A backlog drains at a growing rate if more
# than one in so many retries succeeds. An overloaded server serves no more calls for being asked
# more often, but after any other error, a call may just need its share of tries.
_RESUMED_AFTER_OVERLOAD = 2
_RESUMED_OTHERWISE = 50

_is_beside_transaction: ContextVar[bool] = ContextVar("saferetry_beside_transaction", default=False)


class _Scope(NamedTuple):
    """What is equal for the failures that probably have one cause."""

    fault: Fault
    code: int | None
    namespace: str  # empty for the whole client

    @classmethod
    def of(cls, exc: BaseException, namespace: str) -> _Scope:
        """Return the scope of an error in a namespace.

        A connection that is refused or closed, or a server that is not the primary, concerns the
        whole client. Any other error may concern one collection, or one of its shards.
        """
        concerns_client = isinstance(exc, ConnectionFailure) and not isinstance(exc, NetworkTimeout)
        return cls(classify(exc), code_of(exc), "" if concerns_client else namespace)


_REFUSED_CONNECTION = _Scope(Fault.OVERLOAD, code=None, namespace="")


class _Waiting(dict[Wakeup, bool]):
    """The waits in one scope, oldest first, and whether each is urgent. Only they keep it alive."""


class Pacer:
    """A client's calls that back off, by the scope of their failure. Thread-safe.

    Each waits in proportion to their number, so that together they retry at a constant rate. The
    first that gets through ends the wait of the next ones.

    Attributes:
        is_closed: whether the client is. No call then waits for others, since none can get through.
    """

    is_closed = False

    def __init__(self) -> None:
        # Also by process ID, because a forked process lacks its parent's calls.
        self._waiting = WeakValueDictionary[tuple[int, Hashable], _Waiting]()

    def back_off(
        self,
        scope: Hashable,
        own_wait: Sleep,
        remaining: Callable[[], float],
        *,
        is_async: bool,
        is_urgent: bool = False,
    ) -> Steps[None]:
        """Wait after a failure.

        Args:
            scope: is equal for the calls that wait for each other.
            own_wait: the backoff of a call that is nearly alone, and the shortest wait.
            remaining: returns the seconds for which the call may still wait for others.
            is_async: whether the caller is a task.
            is_urgent: whether it is to be resumed before the others.
        """
        waiting = self._waiting.setdefault((os.getpid(), scope), _Waiting())
        wakeup = Wakeup()
        started = clock.monotonic()
        seconds_for_each = 0.0
        try:
            waiting[wakeup] = is_urgent
            yield own_wait
            while not wakeup.is_set and (excess := len(waiting) - _UNPACED_CALLS) > 0:
                seconds_for_each = seconds_for_each or backoff.PACED_CALL.after()
                seconds = min(started + excess * seconds_for_each - clock.monotonic(), remaining())
                if seconds <= 0 or self.is_closed:
                    break
                yield partial(wakeup.wait_async if is_async else wakeup.wait, min(seconds, _SLICE))
        finally:
            waiting.pop(wakeup, None)

    def resume_next(self, scope: Hashable, calls: int = _RESUMED_AFTER_OVERLOAD) -> None:
        """End the urgent or else the oldest waits, because a call that failed like them is done."""
        waiting = self._waiting.get((os.getpid(), scope), _Waiting())
        is_urgent = waiting.copy()  # without the GIL, only `copy` is atomic for a subclass of dict
        for wakeup in sorted(is_urgent, key=is_urgent.__getitem__, reverse=True)[:calls]:
            waiting.pop(wakeup, None)
            wakeup.set()


class PacedCall:
    """The pauses between the tries of one operation, statement, commit or handler.

    Args:
        pacer: that of the client.
        client: the client that sends the tries.
    """

    _reserve: float | None = None  # the seconds that are kept for the last try
    _has_resumed_early = False  # whether `on_connection` has resumed a call since its last refusal

    def __init__(self, pacer: Pacer, client: AnyClient) -> None:
        self._pacer = pacer
        self._is_async = is_async(client)
        self._scopes: set[_Scope] = set()  # of its failures

    def pause(
        self,
        own_wait: Sleep,
        exc: BaseException,
        namespace: str,
        budget: Callable[[], float] = lambda: math.inf,
        *,
        may_wait: bool = True,
    ) -> Steps[None]:
        """Wait before a retry, and for longer if many calls are failing in the same way.

        Args:
            own_wait: the backoff of a call that is nearly alone, and the shortest wait.
            exc: the error of the latest try.
            namespace: where it occurred.
            budget: returns the seconds for which the call may still be retried. The deadline and
                `pymongo.timeout` apply as well.
            may_wait: whether the call may wait for others. It must not before its first retry,
                which shows whether its failure was a single one, or while it may hold locks.
        """
        scope = _Scope.of(exc, namespace)
        self._scopes.add(scope)
        if scope == _REFUSED_CONNECTION:
            self._has_resumed_early = False
        # A call that has only waited for a server or a connection has caused no load.
        has_caused_load = not isinstance(exc, ServerSelectionTimeoutError | WaitQueueTimeoutError)
        if not (may_wait and has_caused_load) or _is_in_handlers_transaction():
            yield own_wait
            return

        def remaining() -> float:
            return min(budget(), available_time())

        if self._reserve is None:
            self._reserve = min(_LAST_TRY, remaining() / 2)
        # After its last try, a call waits for its end, but is the first to learn of a recovery.
        has_had_last_try = remaining() <= self._reserve
        reserve = 0.0 if has_had_last_try else self._reserve
        yield from self._pacer.back_off(
            scope,
            own_wait,
            lambda: remaining() - reserve,
            is_async=self._is_async,
            is_urgent=has_had_last_try,
        )

    def on_connection(self) -> None:
        """Resume a call that was refused a connection, since this one's command may be slow.

        That is one of those that its success would resume. The rest wait for the connection to be
        free again.
        """
        if _REFUSED_CONNECTION in self._scopes and not self._has_resumed_early:
            self._has_resumed_early = True
            self._pacer.resume_next(_REFUSED_CONNECTION, calls=1)

    def resume_others(self) -> None:
        """Let calls that failed like this one retry, because it has got past that failure.

        That includes another error which ends the call, but not the end of its time.
        """
        while self._scopes:
            scope = self._scopes.pop()
            calls = _RESUMED_AFTER_OVERLOAD if scope.fault.is_overload else _RESUMED_OTHERWISE
            if scope == _REFUSED_CONNECTION and self._has_resumed_early:
                calls -= 1
            self._pacer.resume_next(scope, calls)


@contextmanager
def beside_transaction() -> Iterator[None]:
    """Mark operations that a handler's transaction waits for, although its context is hidden."""
    with _is_beside_transaction.set(True):
        yield


def _is_in_handlers_transaction() -> bool:
    """Return whether a handler, whose transaction may hold locks, waits for the running code."""
    return is_in_handler() or _is_beside_transaction.get()
