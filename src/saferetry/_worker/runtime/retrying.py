"""The plain retry loop of a run's threads: call, classify the error, wait and call again."""

import math
import threading
from collections.abc import Callable

from saferetry._base import clock
from saferetry._base.backoff import Backoff


class StoppedError(Exception):
    """The run is ending."""


def retry[T](
    call: Callable[[], T],
    schedule: Backoff,
    is_retryable: Callable[[BaseException], bool],
    *,
    timeout: float = math.inf,
    stopping: threading.Event | None = None,
    before_wait: Callable[[], None] = lambda: None,
) -> T:
    """Repeat a call until it succeeds, and return its result.

    An exception that is raised keeps `call` alive until the next garbage collection.

    Args:
        call: Makes one attempt.
        schedule: The waits between attempts.
        is_retryable: Classifies an exception. One that is not retryable is raised.
        timeout: Seconds after which a failed attempt is the last, and its exception is raised.
        stopping: Ends a wait, and the retries, when it is set.
        before_wait: Called before each wait. It may raise to give up.

    Raises:
        StoppedError: An attempt has failed, and `stopping` is set.
    """
    import tenacity  # noqa: PLC0415 - not needed to import saferetry

    def sleep(seconds: float) -> None:
        if stopping is None:
            clock.sleep(seconds)
        elif stopping.wait(seconds):
            raise StoppedError

    deadline = clock.monotonic() + timeout  # `stop_after_delay` would read a clock of its own
    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_retryable),
        wait=schedule.strategy,
        stop=lambda _: clock.monotonic() >= deadline,
        before_sleep=lambda _: before_wait(),
        sleep=sleep,
        reraise=True,
    )
    return retrying(call)
