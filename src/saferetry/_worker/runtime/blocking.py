"""Blocking access to a sync or async MongoDB client from the threads of a run."""

import asyncio
import math
import threading
from typing import Protocol
from weakref import WeakKeyDictionary

from saferetry._base.deadline import Deadline
from saferetry._base.steps import Steps, run, run_async
from saferetry._base.validation import require
from saferetry._client.driver.backend import event_loop_of, is_async, tie_to_event_loop
from saferetry._client.driver.types import AnyClient
from saferetry._client.retry.client_state import state_of
from saferetry._worker.runtime.supervisor import Supervisor

_choosing_loop = threading.Lock()
_loops_of_runs = WeakKeyDictionary[Supervisor, asyncio.AbstractEventLoop | None]()


class StepRunner(Protocol):
    """A function that runs steps to completion while the calling thread waits."""

    def __call__[T](self, steps: Steps[T], /) -> T:
        """Run the steps and return their result."""


def start_event_loop() -> asyncio.AbstractEventLoop:
    """Run a new loop in a background thread. It never stops, because a client stays bound to it."""
    loop = asyncio.new_event_loop()
    is_running = threading.Event()
    loop.call_soon(is_running.set)
    threading.Thread(target=_keep_running, args=[loop], name="saferetry-loop", daemon=True).start()
    is_running.wait()
    return loop


def _keep_running(loop: asyncio.AbstractEventLoop) -> None:
    """Let a task's exit end the runs that use a loop, but not the loop: their shutdown needs it."""
    while True:
        try:
            return loop.run_forever()
        except SystemExit, KeyboardInterrupt:
            with _choosing_loop:
                supervisors = [each for each, used in _loops_of_runs.items() if used is loop]
            for supervisor in supervisors:
                with supervisor.stop_on_error():
                    raise


def stop_at_exit_of_task(client: AnyClient, supervisor: Supervisor) -> None:
    """End a run if any task in its client's background loop calls `sys.exit`."""
    if is_async(client):
        with _choosing_loop:
            _loops_of_runs[supervisor] = event_loop_of(client)


def ensure_event_loop(client: AnyClient) -> None:
    """Tie an async client that has no loop yet to the running one, or else to a new one.

    The driver does that only at the first operation, by when two runs may each have chosen a loop.
    """
    with _choosing_loop:
        if is_async(client) and event_loop_of(client) is None:
            tie_to_event_loop(client, asyncio._get_running_loop() or start_event_loop())


def step_runner_for(client: AnyClient) -> StepRunner:
    """Return a function that runs steps wherever the client may be used.

    That is the calling thread for a sync client, and the client's event loop for an async one. An
    async client that has no loop yet gets one in a background thread.

    The poll settings do not limit the steps. Another thread keeps polling, and a batch that needs
    more than one message's share would never finish.

    Raises:
        ConfigurationError: the client's event loop is not running.
    """
    run_steps = _runner_for(client)
    if state_of(client).poll_settings is None:
        return run_steps
    return lambda steps: run_steps(_without_deadline(steps))


def _without_deadline[T](steps: Steps[T]) -> Steps[T]:
    with Deadline(math.inf):
        return (yield from steps)


def _runner_for(client: AnyClient) -> StepRunner:
    if not is_async(client):
        return run

    loop = event_loop_of(client)
    require(
        loop is None or loop.is_running(),
        "the AsyncMongoClient is tied to an event loop that is not running, such as that of a "
        "finished asyncio.run: give the app a new client, or await app.serve in that loop",
    )
    return step_runner_in(loop or start_event_loop())


def step_runner_in(loop: asyncio.AbstractEventLoop) -> StepRunner:
    """Return a function with which other threads run steps in this event loop."""

    def run_in_loop[T](steps: Steps[T]) -> T:
        return asyncio.run_coroutine_threadsafe(run_async(steps), loop).result()

    return run_in_loop
