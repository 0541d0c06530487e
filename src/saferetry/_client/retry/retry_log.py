"""What the person on call sees of a call: its name in the profiler, and its retries in the log."""

import hashlib
import logging
from contextvars import ContextVar
from typing import NamedTuple, Self

from saferetry._base import clock
from saferetry._base.error_codes import error_name
from saferetry._base.log_limit import OVERDUE_CALLS, Throttle

_WARN_AFTER = 5.0  # seconds
_WARNING_INTERVAL = 30.0  # seconds

_log = logging.getLogger("saferetry")


class CallLabel(NamedTuple):
    """Names an idempotent call without revealing its key. As text, it is the commands' comment."""

    app: str
    handler: str
    digest: str

    @classmethod
    def of(cls, app: str, handler: str, key: str) -> Self:
        """Return the label of the work with this key."""
        digest = hashlib.sha256(f"{app}\0{handler}\0{key}".encode()).hexdigest()[:16]
        return cls(app, handler, digest)

    def __str__(self) -> str:
        return f"saferetry:{self.app}:{self.handler}:{self.digest}"


class RetryLog:
    """The retries of one call, or of one operation outside a handler.

    Attributes:
        label: the call; None outside a handler.
        namespace: where the latest error occurred, if that is known.
    """

    label: CallLabel | None = None
    namespace = ""
    _started: float | None = None
    _warnings: Throttle  # set together with `_started`, so that a healthy call pays nothing

    def describe(self, attempt: int) -> str:
        """Return the details for a log line."""
        details = (self.label, self.namespace, attempt and f"attempt {attempt}")
        return ", ".join(str(detail) for detail in details if detail)

    def on_retry(self, exc: BaseException, attempt: int, started: float) -> None:
        """Log a retry that has no event of its own; see `warn_if_overdue`."""
        _log.info("retrying after %s (%s)", error_name(exc), self._describe_command(attempt))
        self.warn_if_overdue(exc, attempt, started)

    def warn_if_overdue(
        self, exc: BaseException, attempt: int, started: float, *, is_rerun: bool = False
    ) -> None:
        """Warn once retrying has lasted for five seconds, and from then on at intervals.

        Args:
            exc: the latest error. Its message may hold user data, and is not logged.
            attempt: the number of the attempt that failed, or 0 if it is unknown.
            started: the monotonic time at which the failing work began.
            is_rerun: whether the attempts are those of the handler, and not of one command.
        """
        if self._started is None:
            self._warnings = Throttle(_WARNING_INTERVAL)
            self._started = started
        seconds = clock.monotonic() - self._started
        if seconds >= _WARN_AFTER and self._warnings.admit():
            level, remark = OVERDUE_CALLS.admit()
            message = "still retrying after %.0f s: %s (%s)" + remark
            details = self.describe(attempt) if is_rerun else self._describe_command(attempt)
            _log.log(level, message, seconds, error_name(exc), details)

    def _describe_command(self, attempt: int) -> str:
        """Tell a command's attempts from those of its handler, which the call's error counts."""
        return self.describe(attempt) + (" of one command" if attempt and self.label else "")


# Set during a call's lookups, so that their retries are reported as the call's.
current_retry_log: ContextVar[RetryLog | None] = ContextVar("saferetry_retry_log", default=None)
