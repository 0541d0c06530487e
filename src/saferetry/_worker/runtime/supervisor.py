"""The threads of one run: starts them, keeps their first error, and shuts them down in order.

The calling thread only waits. Whatever can block runs in another one, so that the shutdown ends by
its deadline even if a server is silent or a handler never returns.
"""

import asyncio
import logging
import math
import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Protocol

from saferetry._base import clock
from saferetry._worker.runtime.retrying import StoppedError
from saferetry._worker.runtime.threads import call_in_thread, caught
from saferetry._worker.runtime.wakeup import Wakeup

# All durations are in seconds.
_STOP_POLL_INTERVAL = 0.05  # a signal that reaches another thread does not end this one's wait
SHUTDOWN_POLL_INTERVAL = 0.01
_MAX_CLOSING_TIME = 3.0  # ample if the servers answer; the rest of the timeout is for handlers
_BRIEF_WAIT = 1.0
_REPEATED_SIGNAL_TIME = 0.5  # a launcher passes on the Ctrl-C that the terminal has sent already

_CLOSING_RATIO = 0.25  # of the timeout, which is kept for aborting and for leaving the group

# The monotonic time at which a second Ctrl-C ends all waits of the shutdown's current phase.
_cutoff: ContextVar[Callable[[], float]] = ContextVar("saferetry_cutoff", default=lambda: math.inf)

_log = logging.getLogger("saferetry")


class Service(Protocol):
    """A part of a run, such as the consumer.

    `finish` and `close` return by the monotonic time `until`, with a name for each piece of work
    that they have given up. Both are called even if `start` or another service has failed.
    """

    def start(self) -> None:
        """Start its threads, without waiting for any server."""

    def finish(self, until: float) -> list[str]:
        """Complete the work in flight."""

    def close(self, until: float) -> list[str]:
        """Release what it holds. All services have finished by now."""


class Supervisor:
    """Runs services until it is stopped or one of them fails. It can be used once.

    Attributes:
        stopping: Is set when the run begins to end.
        unfinished: The work that the shutdown has cut short.
    """

    def __init__(self, app: str) -> None:
        self.stopping = threading.Event()
        self.unfinished: list[str] = []
        self._app = app
        self._wakeup = Wakeup()
        self._errors: list[BaseException] = []
        self._stopped_at = math.inf
        self._hurried_at = math.inf
        self._was_interrupted = False

    def run(self, services: Sequence[Service], shutdown_timeout: float) -> None:
        """Start the services in order. After a stop, finish and then close them in reverse order.

        Args:
            services: None is started if `stop` has been called already.
            shutdown_timeout: The seconds from the stop until this returns at the latest.

        Raises:
            BaseException: The first error of any service or thread, after all services are closed.
        """
        started: list[Service] = []
        with self.stop_on_error():
            for service in () if self.stopping.is_set() else services:
                started.append(service)
                service.start()
            # `Event.wait` takes a lock that a signal handler would need, in this same thread.
            while not self.stopping.is_set():
                self._wakeup.wait(_STOP_POLL_INTERVAL)

        self._shut_down(started[::-1], shutdown_timeout)
        if self._errors:
            raise self._errors[0]

    def stop(self) -> None:
        """Ask `run` to return, without waiting for it. Thread-safe."""
        # A signal handler may interrupt `set`, whose lock is not reentrant.
        if not self.stopping.is_set():
            self._stopped_at = min(self._stopped_at, clock.monotonic())
            self.stopping.set()
            self._wakeup.set()

    def interrupt(self) -> None:
        """Handle Ctrl-C: stop, or if the shutdown is under way, cut the work in flight short."""
        now = clock.monotonic()
        if now - self._stopped_at >= _REPEATED_SIGNAL_TIME:
            self._hurried_at = min(self._hurried_at, now)
        self._was_interrupted = True
        self.stop()

    @contextmanager
    def stop_on_error(self) -> Iterator[None]:
        """Catch any exception in this block, and end the run with it. Thread-safe."""
        try:
            yield
        except StoppedError:
            self.stop()
        except:  # noqa: E722 - whatever it is, even SystemExit, must end the whole run
            self._errors.append(caught())
            self.stop()

    def start_thread(self, name: str, work: Callable[[], None]) -> threading.Thread:
        """Start a thread whose exception ends the run. It does not keep the process alive."""

        def run_work() -> None:
            with self.stop_on_error():
                work()

        thread = threading.Thread(target=run_work, name=f"{self._app}-{name}", daemon=True)
        thread.start()
        return thread

    def _shut_down(self, services: Sequence[Service], timeout: float) -> None:
        deadline = self._stopped_at + timeout
        closing_time = min(_CLOSING_RATIO * timeout, _MAX_CLOSING_TIME)
        if services:
            hint = ". Press Ctrl-C again to cut its work short" if self._was_interrupted else ""
            _log.info("%s is shutting down, within %g s%s", self._app, timeout, hint)
        with _waiting_at_most(lambda: self._hurried_at):
            for service in services:
                with self.stop_on_error():
                    self.unfinished += service.finish(deadline - closing_time)
        with _waiting_at_most(lambda: self._hurried_at + closing_time):
            for service in services:
                with self.stop_on_error():
                    self.unfinished += service.close(deadline)
        if self.unfinished:
            _log.warning(
                "%s: the shutdown (%s) has cut short %s. The next run repeats what was not "
                "committed",
                self._app,
                "Ctrl-C" if self._hurried_at < deadline else f"shutdown_timeout={timeout:g}",
                "; ".join(self.unfinished),
            )


@contextmanager
def _waiting_at_most(cutoff: Callable[[], float]) -> Iterator[None]:
    with _cutoff.set(cutoff):
        yield


def wait_until(condition: Callable[[], bool], until: float) -> bool:
    """Wait for a condition, at most until this monotonic time, and return whether it holds."""
    cutoff = _cutoff.get()
    while not condition():
        if (seconds := min(until, cutoff()) - clock.monotonic()) <= 0:
            return False
        clock.sleep(min(seconds, SHUTDOWN_POLL_INTERVAL))
    return True


def join_all(threads: Iterable[threading.Thread], until: float) -> bool:
    """Wait for threads, at most until this monotonic time, and return whether all have ended."""
    awaited = tuple(threads)
    return wait_until(lambda: not any(thread.is_alive() for thread in awaited), until)


def briefly(until: float) -> float:
    """Return until when to wait for something that has no work to lose."""
    return min(until, clock.monotonic() + _BRIEF_WAIT)


async def run_until_cancelled(run: Callable[[], None], stop: Callable[[], None]) -> None:
    """Call `run` in a new thread. If this task is cancelled, call `stop` and keep waiting.

    Further cancellations do not end that wait: anyio cancels again at every `await`, and the
    caller would close the client under the handlers.
    """
    errors: list[BaseException] = []  # a future would turn a `CancelledError` into its own

    def report_outcome() -> None:
        try:
            run()
        except BaseException as exc:  # noqa: BLE001 - raised in the task
            errors.append(exc)

    ended = asyncio.wrap_future(call_in_thread("saferetry-serve", report_outcome))
    try:
        await asyncio.shield(ended)
    except asyncio.CancelledError:
        stop()
        while not ended.done():
            with suppress(asyncio.CancelledError):
                await asyncio.shield(ended)
        if not errors:
            raise
    if errors:
        raise errors[0]
