"""A run's use of the app's client, which the shutdown ends for the work that it cuts short."""

import asyncio
from concurrent.futures import CancelledError
from contextlib import suppress
from dataclasses import dataclass, field
from functools import partial
from threading import Thread
from typing import Any

from pymongo.errors import ConnectionFailure, PyMongoError

from saferetry._base.deadline import Deadline
from saferetry._base.error_codes import is_token_failure
from saferetry._base.steps import Steps, current_task
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.types import AnyClient
from saferetry._client.retry.operation_budget import has_outer_retries
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.context import open_transactions
from saferetry._worker.runtime.blocking import (
    ensure_event_loop,
    step_runner_for,
    stop_at_exit_of_task,
)
from saferetry._worker.runtime.retrying import StoppedError
from saferetry._worker.runtime.supervisor import Supervisor, briefly, join_all, wait_until

_ABORT_TIMEOUT = 10.0  # seconds, after which a thread that the run has left behind gives up


class NoMongoDbTokenError(ConnectionFailure):
    """Names, in the log and the status, that the token for MongoDB's login cannot be fetched."""


@dataclass(slots=True, eq=False)
class _Work:
    """Steps that are running, with their task and the handlers' transactions in them."""

    task: asyncio.Task[Any] | None
    transactions: set[Transaction] = field(default_factory=set)


class ClientAccess:
    """The `StepRunner` of all threads of a run, and the service that finishes and closes last.

    Raises:
        ConfigurationError: The client's event loop is not running.
    """

    def __init__(self, client: AnyClient, supervisor: Supervisor) -> None:
        ensure_event_loop(client)
        stop_at_exit_of_task(client, supervisor)
        self._run_steps = step_runner_for(client)
        self._is_async = is_async(client)
        self._supervisor = supervisor
        self._running: set[_Work] = set()
        self._aborts: list[Thread] = []
        self._has_left_loop = False

    def __call__[T](self, steps: Steps[T], /) -> T:
        """Run the steps and return their result.

        Raises:
            StoppedError: The run has ended, and may no longer use the client's event loop.
            ConnectionFailure: Also in place of the error of a callback that fetches the client's
                token, so that every loop waits for that service as it does for MongoDB.
        """
        if self._has_left_loop:
            raise StoppedError
        try:
            return self._run_steps(self._tracked(steps))
        except CancelledError:
            if self._has_left_loop:
                raise StoppedError from None
            raise
        except Exception as exc:
            if is_token_failure(exc):
                raise NoMongoDbTokenError(type(exc).__name__) from exc
            raise

    def start(self) -> None:
        """Do nothing: the client connects on its first use."""

    def finish(self, until: float) -> list[str]:  # noqa: ARG002 - it does not wait
        """Rule out the commits of the handlers that still run, and begin to release their locks."""
        error = TimeoutError("the run has ended, and its shutdown could not wait for this call")
        for work in self._running.copy():
            for transaction in work.transactions.copy():
                transaction.lifecycle.doom(error, retry=True)
                transaction.budget.cancel()
                abort = self._supervisor.start_thread("abort", partial(_abort, transaction))
                self._aborts.append(abort)
        return []

    def close(self, until: float) -> list[str]:
        """Wait for the aborts, and cancel what still runs in the event loop."""
        has_aborted = join_all(self._aborts, until)
        if self._is_async:
            self._has_left_loop = True
            for work in self._running.copy():
                if work.task is not None:
                    with suppress(RuntimeError):  # its loop is closed
                        work.task.get_loop().call_soon_threadsafe(work.task.cancel)
            wait_until(lambda: not self._running, briefly(until))
        return [] if has_aborted else ["the abort of their transactions"]

    def _tracked[T](self, steps: Steps[T]) -> Steps[T]:
        work = _Work(current_task())
        open_transactions.set(work.transactions)  # the thread or task is the run's own
        token = has_outer_retries.set(True)
        self._running.add(work)
        try:
            if self._has_left_loop:
                raise StoppedError
            return (yield from steps)
        finally:
            self._running.discard(work)
            has_outer_retries.reset(token)


def _abort(transaction: Transaction) -> None:
    def steps() -> Steps[None]:
        with suppress(PyMongoError), Deadline(_ABORT_TIMEOUT):
            yield from transaction.release_locks()

    step_runner_for(transaction.session.client)(steps())
