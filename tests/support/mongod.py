"""The demo's temporary mongod, which the tests can also pause."""

from __future__ import annotations

from contextlib import AbstractContextManager

from saferetry._demo import mongod as demo
from tests.support.process import paused


class Mongod(demo.Mongod):
    """A context manager that runs mongod on 127.0.0.1, with a temporary data directory."""

    def pause(self) -> AbstractContextManager[None]:
        """Suspend the server within the context. Its connections stay open but get no replies."""
        return paused(self._process)
