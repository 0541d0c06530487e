"""Blocking logic written once for the sync and the async client.

A retry loop is the same for both clients, except that one calls the driver and the other awaits it.
Two copies of each loop would drift apart. The logic is therefore a generator, which does not block
itself but yields each *step* that may: a function without arguments, or `Sleep(seconds)`.

    def find_twice(collection) -> Steps[Document | None]:
        if (found := (yield collection.find_one)) is None:
            yield Sleep(0.1)
            found = yield collection.find_one
        return found

`run(find_twice(collection))` calls the steps, and `await run_async(find_twice(collection))` awaits
them. Both send each result back into the generator, or throw the exception into it. Read `yield f`
as `await f()`, and `yield from g()` as `await g()`.
"""

import asyncio
import inspect
import threading
from collections.abc import Callable, Generator
from contextlib import suppress
from dataclasses import dataclass
from typing import Any, cast

from saferetry._base import clock

type Steps[T] = Generator[Callable[[], Any], Any, T]

# The event loop keeps only weak references to its tasks.
_shielded_tasks = set[asyncio.Task[Any]]()


@dataclass(frozen=True, slots=True)
class Sleep:
    """A step that waits. `Sleep(0)` lets other tasks run, and does nothing in a thread."""

    seconds: float

    def __call__(self) -> None:
        """Block this thread."""
        if self.seconds:
            clock.sleep(self.seconds)


# Replaces the last step, which can hold a large command. The driver's errors are in reference
# cycles, and keep the frames that they have passed through.
_NO_STEP = Sleep(0)


class Wakeup:
    """A signal that one thread or task waits for, and that any thread can set.

    Four classes are built on it, and are separate because they share no rule. `Pacer` limits a
    rate, `Setup` elects one caller, `TicketLock` keeps a strict order, and `DocumentQueues` grants
    several documents at once.
    """

    def __init__(self) -> None:
        self._event = threading.Event()
        self._future: asyncio.Future[None] | None = None

    @property
    def is_set(self) -> bool:
        """Whether `set` was called."""
        return self._event.is_set()

    def set(self) -> None:
        """End the wait, and any later one."""
        self._event.set()
        if (future := self._future) is not None:
            with suppress(RuntimeError):  # its loop is closed
                future.get_loop().call_soon_threadsafe(_resolve, future)

    def wait(self, seconds: float) -> None:
        """Block this thread until it is set, but at most this long."""
        self._event.wait(seconds)

    async def wait_async(self, seconds: float) -> None:
        """Suspend this task until it is set, but at most this long."""
        loop = asyncio.get_running_loop()
        future = self._future = loop.create_future()
        timer = loop.call_later(0 if self.is_set else seconds, _resolve, future)
        try:
            await future
        finally:
            timer.cancel()
            self._future = None


def _resolve(future: asyncio.Future[None]) -> None:
    if not future.done():
        future.set_result(None)


def run[T](steps: Steps[T]) -> T:
    """Run the steps in this thread."""
    try:
        step = next(steps)
        while True:
            try:
                result = step()
            except BaseException as exc:  # noqa: BLE001 - the generator decides
                step = steps.throw(exc)
            else:
                step = steps.send(result)
    except StopIteration as stop:
        value: T = stop.value
        return value
    except RuntimeError as exc:
        raised = _stop_iteration_in(exc)
        if raised is None:
            raise
    finally:
        steps.close()  # a signal handler may have raised between two steps
        step = _NO_STEP
    raise raised


def _stop_iteration_in(exc: RuntimeError) -> StopIteration | None:
    """Return a step's `StopIteration` that Python replaced as it left our generators (PEP 479)."""
    cause = exc.__cause__
    if not isinstance(cause, StopIteration) or cause.__traceback__ is None:
        return None
    module: str = cause.__traceback__.tb_frame.f_globals.get("__name__", "")
    return cause if module.startswith("saferetry.") else None


async def run_async[T](steps: Steps[T]) -> T:
    """Run the steps in this task."""
    try:
        step = next(steps)
        while True:
            try:
                result = clock.sleep_async(step.seconds) if isinstance(step, Sleep) else step()
                if inspect.isawaitable(result):
                    result = await result
            except BaseException as exc:  # noqa: BLE001 - the generator decides
                step = steps.throw(exc)
            else:
                step = steps.send(result)
    except StopIteration as stop:
        return cast("T", stop.value)
    finally:
        steps.close()  # a signal handler may have raised between two steps
        step = _NO_STEP


async def run_shielded[T](steps: Steps[T]) -> T:
    """Run the steps in a new task that survives the cancellation of this one.

    Clean-up needs this under anyio, which cancels again at every `await`.
    """
    task = asyncio.ensure_future(run_async(steps))
    _shielded_tasks.add(task)
    task.add_done_callback(_shielded_tasks.discard)
    return await asyncio.shield(task)


def current_task() -> asyncio.Task[Any] | None:
    """Return the running task, or None in a thread without an event loop."""
    return asyncio.current_task() if asyncio._get_running_loop() else None


def current_caller() -> object:
    """Return what identifies the running task, or else the thread."""
    return (asyncio._get_running_loop() and asyncio.current_task()) or threading.get_ident()
