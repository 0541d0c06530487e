"""The demo's temporary mongod, which the tests can also pause and stop cleanly."""

from __future__ import annotations

from contextlib import AbstractContextManager

from saferetry._tools.lab import mongod as demo
from tests.support.process import paused, terminate

_SHUTDOWN_TIMEOUT = 60.0  # seconds
# By default, a member that gets SIGTERM refuses work for 15 seconds before it begins to shut down.
PROMPT_SHUTDOWN = {"shutdownTimeoutMillisForSignaledShutdown": 500}


class Mongod(demo.Mongod):
    """A context manager that runs mongod on 127.0.0.1, with a temporary data directory."""

    def pause(self) -> AbstractContextManager[None]:
        """Suspend the server within the context. Its connections stay open but get no replies."""
        return paused(self._process)

    def stop(self) -> None:
        """Send SIGTERM, as a service manager does, and wait for the exit. The data is kept."""
        terminate(self._process, _SHUTDOWN_TIMEOUT)
