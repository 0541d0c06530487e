"""Keeps a relay's lease while the relay waits for a slow MongoDB.

One delete can take longer than the lease lasts. A standby that took over would only send the same
delete to the same struggling server. Each wait has a deadline, and nothing else extends the lease
from here, so a relay that hangs or is paused still loses it.
"""

import contextlib
import math
import threading

from saferetry._base import clock
from saferetry._base.steps import Steps
from saferetry._worker.outbox.relay.lease import Lease
from saferetry._worker.runtime.blocking import StepRunner
from saferetry._worker.runtime.threads import call_in_thread

_INTERVAL = 2.0  # seconds between two extensions, and the length of a wait that needs them


class LeaseKeeper(contextlib.AbstractContextManager["LeaseKeeper"]):
    """Runs the MongoDB operations of one term, and extends the lease during those that are slow.

    Args:
        lease: Must be held.
        run_steps: Gives each operation a deadline. The keeper's own thread calls it too.
    """

    def __init__(self, lease: Lease, run_steps: StepRunner) -> None:
        self._lease = lease
        self._run_steps = run_steps
        self._waiting_since = math.inf
        self._has_ended = threading.Event()

    def __enter__(self) -> LeaseKeeper:
        self._keeping = call_in_thread("saferetry-lease", self._keep)
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self._has_ended.set()

    def run[T](self, steps: Steps[T]) -> T:
        """Run the steps and return their result. Only the relay's thread may call this."""
        if self._keeping.done():
            self._keeping.result()  # raises what has ended the keeper's thread
        self._waiting_since = clock.monotonic()
        try:
            return self._run_steps(steps)
        finally:
            self._waiting_since = math.inf

    def _keep(self) -> None:
        while not self._has_ended.wait(_INTERVAL):
            if clock.monotonic() - self._waiting_since >= _INTERVAL:
                # The relay's next write to the lease meets a lasting error too, and reports it.
                with contextlib.suppress(Exception):
                    self._run_steps(self._lease.extend())
