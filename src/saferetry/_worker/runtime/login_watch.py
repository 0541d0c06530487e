"""Names a login that a server rejects, and ends the run if that lasts."""

from collections.abc import Callable, Iterable, Sequence
from operator import attrgetter

from saferetry._base.logins import Rejections
from saferetry._worker.runtime.status import StatusReporter
from saferetry._worker.runtime.supervisor import Supervisor
from saferetry.errors import SafeRetryError

# All durations are in seconds.
_PATIENCE = 60.0  # longer than a server takes to start, or a new password to reach every member
_CHECK_INTERVAL = 0.25

_SUBJECT = "login"

RejectionSource = Callable[[], Iterable[Rejections | None]]


class LoginWatch:
    """A service that follows the rejections which the run's loops and Kafka's clients meet.

    The time counts from the first rejection to the latest, so the run ends only on an attempt that
    has failed. The loops share that time, because the driver shows each rejection to only some of
    them.

    Args:
        sources: Each returns the series that are going on, and is called from this one's thread.
        supervisor: Starts the thread, whose error ends the run.
        reporter: Is told the cause.
    """

    def __init__(
        self, sources: Sequence[RejectionSource], supervisor: Supervisor, reporter: StatusReporter
    ) -> None:
        self._sources = sources
        self._supervisor = supervisor
        self._reporter = reporter

    def start(self) -> None:
        """Start the thread, which ends as soon as the run is stopping."""
        self._supervisor.start_thread("logins", self._watch)

    def finish(self, until: float) -> list[str]:  # noqa: ARG002 - it does not wait
        """Do nothing: it has no work to lose."""
        return []

    def close(self, until: float) -> list[str]:  # noqa: ARG002 - it does not wait
        """Do nothing: it holds nothing."""
        return []

    def _watch(self) -> None:
        while not self._supervisor.stopping.wait(_CHECK_INTERVAL):
            ongoing = [series for source in self._sources for series in source() if series]
            if not ongoing:
                self._reporter.resolve(_SUBJECT)
                continue
            latest = max(ongoing, key=attrgetter("latest"))
            seconds = latest.latest - min(series.first for series in ongoing)
            self._reporter.report(_SUBJECT, latest.cause)
            if seconds >= _PATIENCE:
                raise SafeRetryError(
                    f"{latest.cause}. That has lasted {seconds:.0f} s, so the worker "
                    "ends: a restart loads the current credentials, and loses no message"
                )
