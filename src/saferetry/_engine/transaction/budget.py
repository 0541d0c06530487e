"""The time for which an idempotent call is retried.

A fixed period would be wrong in both directions. It would fail a long handler that is making
progress, or a call that waits in a queue which moves. A period long enough for those would keep
every call waiting for minutes on a server that is down. The budget therefore limits the time
*without progress*. With 30 seconds, a call whose statement gets through at second 25 may go on
until second 55, whereas one that gets nowhere ends at second 30.

A budget has a start and an end, at first `seconds` apart. These events move them:

| Event                              | Method                  | Start        | End               |
|------------------------------------|-------------------------|--------------|-------------------|
| A statement has made progress      | `extend`                |              | now + `seconds`   |
| A competing call has made progress | `extend_for_contention` |              | now + `seconds` * |
| The call wakes in a queue          | `extend_in_queue`       |              | now + `seconds` * |
| That queue has moved               | `restart_from`          | then         | then + `seconds`  |
| The handler's own code has run     | `end_own_time`          | + its time   | + its time        |
| A rerun has ended                  | `on_attempt_end`        | - that time  |                   |
| No further attempt is wanted       | `cancel`                |              | now               |

The end is never later than `_MAX_EXTENSION` lengths after the start. The rows with a star also keep
it within `contention_limit` of the start.
"""

import math
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field

from saferetry._base import clock
from saferetry._base.deadline import active_deadline
from saferetry._client.driver.timeouts import remaining_timeout
from saferetry._client.driver.types import AnyClient
from saferetry._client.driver.waits import PoolWait
from saferetry._client.retry.client_state import state_of
from saferetry._client.retry.retry_log import RetryLog
from saferetry._engine.transaction.contention import Contention

_MAX_EXTENSION = 10  # a budget never extends beyond this multiple of its length
_MAX_CONTENTION = 90.0  # seconds; well below Kafka's default poll interval of 300


def contention_limit(seconds: float) -> float:
    """Return for how many seconds a call with a budget of this length competes with others."""
    return min(_MAX_EXTENSION * seconds, max(seconds, _MAX_CONTENTION))


@dataclass(slots=True)
class CallHistory:
    """What the attempts of one call have shown.

    Attributes:
        timeouts: how many statements have timed out.
        longest_transaction: the longest time for which an attempt has kept a transaction open.
        changed_replays: how many replays have got other replies than the handler had.
        indexed_by: for each collection, the first attempt that lost its work to an index operation.
        blocked_before: the seconds for which the same work was blocked under earlier budgets.
        made_way_after: the most seconds that a write outside the transaction had run when the
            transaction made way for it.
        seconds_stretching: for how long nested calls have waited for slow hashes of their secrets.
        stall_ended_by: the class of what has interrupted a statement of the latest attempt, such
            as the user's own time limit, if that statement had taken most of the attempt's time.
    """

    timeouts: int = 0
    longest_transaction: float = 0.0
    changed_replays: int = 0
    indexed_by: dict[str, object] = field(default_factory=dict)
    blocked_before: float = 0.0
    made_way_after: float = 0.0
    seconds_stretching: float = 0.0
    stall_ended_by: type[BaseException] | None = None


class RetryBudget:
    """A period that progress extends, up to a limit. Thread-safe.

    The call's deadline and an enclosing `pymongo.timeout` cap it.

    The time that a handler spends between its statements is not retry time. That of a rerun counts
    once the attempt has ended, so that a handler which keeps starting over comes to an end.

    Attributes:
        seconds: how long the call may continue without progress.
        log: reports the retries that the budget is spent on.
        contention: the call's place in the queues for contended documents.
        is_cancelled: whether `cancel` was called.
        history: what the call's attempts have shown so far.
        check_interval: the seconds after which a call in a queue must ask for `remaining` again.
    """

    check_interval = math.inf

    def __init__(self, seconds: float) -> None:
        self.seconds = seconds
        self.log = RetryLog()
        self.contention = Contention()
        self.is_cancelled = False
        self.history = CallHistory()
        remaining = remaining_timeout()
        self._timeout_ends = math.inf if remaining is None else clock.monotonic() + remaining
        self._deadline = active_deadline()  # which a bulk write may still extend
        self._end = 0.0
        self._runs = 0
        self._is_handler_running = False
        self._own_time_since: float | None = None
        self.restart()

    @property
    def remaining(self) -> float:
        """The seconds that are left, never negative."""
        expires = math.inf if self._deadline is None else self._deadline.expires
        end = 0.0 if self.is_cancelled else min(self._end, expires)
        return max(0.0, end - clock.monotonic())

    @property
    def expires(self) -> float:
        """The monotonic time after which the call cannot commit, whatever progress it makes."""
        deadline = math.inf if self._deadline is None else self._deadline.expires
        return min(deadline, self._timeout_ends)

    @property
    def _latest_end(self) -> float:
        return min(self._started + _MAX_EXTENSION * self.seconds, self._timeout_ends)

    @property
    def allows_rerun(self) -> bool:
        """Whether the handler may start over, which its own statements would count as progress."""
        elapsed = clock.monotonic() - self._started
        return self.remaining > 0 and elapsed < contention_limit(self.seconds)

    def allows_retry_on(self, started: float) -> bool:
        """Return whether `retry_on` applies to a call that began at this monotonic time.

        Nothing extends that period, because a handler that keeps failing makes no progress.
        Only its waits for other calls do not count.
        """
        return clock.monotonic() - started - self.contention.seconds_waited < self.seconds

    def covering_pool_waits(self, client: AnyClient) -> AbstractContextManager[None]:
        """Return a context in which the call waits for a connection for as long as it would retry.

        After `waitQueueTimeoutMS` it would join the pool's queue again, having lost its place and
        its transaction. Among enough such calls, none gets all the connections that it needs.
        """
        if not state_of(client).has_wait_queue_timeout:
            return nullcontext()
        return PoolWait(client.options, lambda: self.remaining)

    def restart(self) -> None:
        """Begin again as if the call were new, because the queue that it waits in has moved."""
        self._started = clock.monotonic()
        self._own_seconds = 0.0  # by which the current attempt has postponed `_started`
        self.extend()

    def restart_from(self, moved_at: float) -> None:
        """Restart as of the monotonic time at which the queue moved, while the call slept."""
        self.restart()
        self._started = moved_at
        self._end = min(self._latest_end, moved_at + self.seconds)

    def on_handler_start(self) -> None:
        """Note that the handler begins to run."""
        self._runs += 1
        self.history.stall_ended_by = None
        self._own_seconds = 0.0
        self._is_handler_running = True
        self.begin_own_time()

    def on_handler_end(self) -> None:
        """Note that the handler has returned or raised."""
        self._is_handler_running = False
        self.end_own_time()

    def on_backoff(self) -> None:
        """Note that a statement or the commit has failed, and waits to be replayed."""

    def on_overflow(self) -> None:
        """Note that the server has rolled the transaction back, because its cache was full."""

    def on_attempt_end(self) -> None:
        """Count the handler's own time after all if this was a rerun."""
        if self._runs > 1:
            self._started -= self._own_seconds
            self._end = min(self._end, self._latest_end)
        self._own_seconds = 0.0

    def on_callback_start(self) -> None:
        """Note that a callback of the committed attempt begins to run."""

    def begin_own_time(self) -> None:
        """Note that no statement is being sent."""
        if self._is_handler_running:
            self._own_time_since = clock.monotonic()

    def end_own_time(self) -> None:
        """Give back the time since `begin_own_time`."""
        since, self._own_time_since = self._own_time_since, None
        if since is not None:
            seconds = clock.monotonic() - since
            self._own_seconds += seconds
            self._started += seconds
            self._end = min(self._end + seconds, self._latest_end)

    def extend(self) -> None:
        """Restart the clock, because this call has made progress."""
        self._end = min(self._latest_end, clock.monotonic() + self.seconds)

    def extend_for_contention(self) -> None:
        """Restart the clock, because a competing call is making progress, within the limit."""
        if clock.monotonic() + self.seconds - self._started < contention_limit(self.seconds):
            self.extend()

    def extend_in_queue(self) -> None:
        """Restart the clock as far as the limit allows, however seldom the waiting call wakes."""
        limit = min(self._latest_end, self._started + contention_limit(self.seconds))
        self._end = max(self._end, min(limit, clock.monotonic() + self.seconds))

    def cancel(self) -> None:
        """Allow no further attempt."""
        self.is_cancelled = True
        self.contention.stop_waiting()
