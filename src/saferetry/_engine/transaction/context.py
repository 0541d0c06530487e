"""Runs user code in a context in which its operations join a transaction.

The variables here say what the running code is nested in. Child tasks inherit them, and so
stay in the transaction even if they outlive the handler.
"""

import asyncio
import threading
from collections.abc import Callable
from contextvars import ContextVar, copy_context
from typing import Any
from weakref import WeakSet

from saferetry._base.steps import current_task
from saferetry._base.warn_once import warn_once
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.binding import current_transaction
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.scopes import active_scopes

# The transactions of the attempts that have called the running code, outermost first. Unlike
# `current_transaction`, it stays set during a statement and in `outside_transaction`.
calling_attempts: ContextVar[tuple[Transaction, ...]] = ContextVar("saferetry_callers", default=())

# Where attempts list their transactions, so that the shutdown of `App.run` can abort them.
open_transactions: ContextVar[set[Transaction] | None] = ContextVar("saferetry_open", default=None)


def call_in_transaction(transaction: Transaction, digest: str, function: Callable[[], Any]) -> Any:
    """Call a function as the idempotent call with this digest; async returns an awaitable."""
    scopes = frozenset[object]({digest})
    enclosing = current_transaction.get()
    # If it has ended, this is a task that has outlived its handler.
    if enclosing is not None and not enclosing.has_ended:
        scopes |= active_scopes.get()
    call = _call_async if is_async(transaction.session.client) else _call_sync
    return call(transaction, scopes, function)


def _attempts_with(transaction: Transaction) -> tuple[Transaction, ...]:
    return (*(each for each in calling_attempts.get() if not each.has_ended), transaction)


def _call_sync(
    transaction: Transaction, scopes: frozenset[object], function: Callable[[], Any]
) -> Any:
    # A copy, so that an exception from a signal handler cannot leave the thread in the transaction.
    context = copy_context()
    context.run(active_scopes.set, scopes)
    context.run(current_transaction.set, transaction)
    context.run(calling_attempts.set, _attempts_with(transaction))
    try:
        return context.run(function)
    finally:
        # The variables that the function has set stay set, as after a plain call.
        for variable, value in context.items():
            is_ours = variable in (active_scopes, current_transaction, calling_attempts)
            if not is_ours and variable.get(None) is not value:
                variable.set(value)


async def _call_async(
    transaction: Transaction, scopes: frozenset[object], function: Callable[[], Any]
) -> Any:
    with (
        active_scopes.set(scopes),
        current_transaction.set(transaction),
        calling_attempts.set(_attempts_with(transaction)),
    ):
        return await function()


class StrayTasks:
    """The tasks, other than the handler's own, that use one transaction.

    One that outlives the rollback gets a warning, as it may be a worker that others use too. What
    it wrote for them is rolled back, its later writes are refused, and it may report neither.
    """

    def __init__(self, label: CallLabel) -> None:
        self._label = label
        self._own_task: asyncio.Task[Any] | None = None
        self._own_thread: int | None = None
        self._writers = WeakSet[asyncio.Task[Any]]()

    def on_start(self) -> None:
        """Note who runs the handler. A consumer creates the transaction in another thread."""
        self._own_task = current_task()
        self._own_thread = threading.get_ident()

    def on_write(self) -> None:
        """Note that the running task writes."""
        if (task := current_task()) is not None and task is not self._own_task:
            self._writers.add(task)

    def on_rollback(self) -> None:
        """Warn about each task that has written and is still running."""
        for task in list(self._writers):
            if not (task.done() or task.cancelling()):
                self._warn_about(task)

    def on_refusal(self) -> None:
        """Warn about the running task or thread, whose operation has come too late."""
        task = current_task()
        if task is not None and task is not self._own_task:
            self._warn_about(task)
        elif task is None and threading.get_ident() != self._own_thread:
            self._warn("", f"the thread {threading.current_thread().name}")

    def _warn_about(self, task: asyncio.Task[Any]) -> None:
        function = getattr(task.get_coro(), "__qualname__", "")
        self._warn(function, f"the task {task.get_name()} ({function})")

    def _warn(self, function: str, who: str) -> None:
        label = self._label
        warn_once(
            (label.app, label.handler, function),
            "%s was started in the handler %s and has outlived its rollback: what it wrote in "
            "that transaction is undone, and its further writes are refused. Let the handler "
            "wait for it. Start only a worker that all calls share in "
            "`with saferetry.outside_transaction():`",
            who,
            label.handler,
        )
