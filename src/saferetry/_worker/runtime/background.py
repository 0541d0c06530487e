"""Running the MongoDB operations of saferetry's own loops."""

from saferetry import events
from saferetry._base.deadline import Deadline
from saferetry._base.steps import Steps
from saferetry._worker.runtime.tracing import untraced

_BACKGROUND_TIMEOUT = 30.0  # seconds


def in_background[T](steps: Steps[T], timeout: float = _BACKGROUND_TIMEOUT) -> Steps[T]:
    """Run a loop's own operations, with a deadline and without events or traces."""
    with Deadline(timeout), events.suppressed(), untraced():
        return (yield from steps)
