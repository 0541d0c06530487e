"""The warning for a handler that waits for a change which its snapshot can never show.

A library that polls a lock sends the same few statements again and again. In a transaction they get
the same replies even after the lock is released, so the call hangs until the server ends the
transaction. A correct handler can repeat a query too, which is why this is only a warning.
"""

from collections import deque
from datetime import UTC, datetime

from saferetry._base import clock
from saferetry._base.warn_once import warn_once
from saferetry._client.driver.operation import Operation
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.replay.log import StatementLog
from saferetry._engine.transaction.replay.observation import may_have_written

WATCH_AFTER = 1.0  # seconds of an attempt that are not watched, so that a usual call pays nothing
_MIN_SECONDS = 3.0
_MIN_REPEATS = 3
_LOOP_LENGTH = 4  # statements; a library may also remove an expired lock, and look up its owner
_NEAR_NOW = 15 * 3600.0  # seconds, which covers the local time of any zone


class BusyWaitWatch:
    """Notices that an attempt only repeats statements that change nothing.

    Args:
        call: names the call in the warning.
        log: the attempt's statements.
    """

    def __init__(self, call: CallLabel, log: StatementLog) -> None:
        self._call = call
        self._log = log
        self._recent: deque[object] = deque(maxlen=_LOOP_LENGTH)
        self._repeats = 0
        self._progressed_at = clock.monotonic()

    def on_statement(self, operation: Operation) -> None:
        """Note the statement that has just succeeded, and warn if the handler seems to poll."""
        if not self._is_repeat(operation):
            self._repeats = 0
            self._progressed_at = clock.monotonic()
            return
        self._repeats += 1
        seconds = clock.monotonic() - self._progressed_at
        handler = (self._call.app, self._call.handler)
        if self._repeats >= _MIN_REPEATS and seconds >= _MIN_SECONDS:
            warn_once(
                handler,
                "call %s keeps repeating a query on %s, but a running handler does not see what "
                "others write. If it waits for a lock or a result, wait before the call, or raise "
                "an exception that is listed in retry_on",
                self._call,
                operation.target,
            )

    def _is_repeat(self, operation: Operation) -> bool:
        log = self._log
        if operation.bulk is not None or operation.name == "getMore":
            return False
        if not operation.is_read and may_have_written(log.last_reply):
            return False
        exchange = (log.last_observation, operation.target, _without_times(log.last_command))
        is_repeat = exchange in self._recent
        self._recent.append(exchange)
        return is_repeat


def _without_times(value: object) -> object:
    """Blank what may be the current time, which each poll compares with a lock's expiry."""
    if isinstance(value, dict):
        return {name: _without_times(part) for name, part in value.items()}
    if isinstance(value, list):
        return [_without_times(part) for part in value]
    seconds = value.replace(tzinfo=UTC).timestamp() if isinstance(value, datetime) else value
    is_now = isinstance(seconds, int | float) and abs(seconds - clock.since_epoch()) < _NEAR_NOW
    return None if is_now else value
