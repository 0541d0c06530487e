"""`best_effort_on_commit`: functions that a handler's own thread or task calls after the commit.

They wait in the attempt's transaction, and run only if that attempt has seen its own commit. A
record that a later lookup finds may be a concurrent call's, which has run its own callbacks.
"""

import asyncio
import inspect
import logging
from collections.abc import Callable
from contextlib import nullcontext
from functools import partial

from saferetry._base.blame import call_handler
from saferetry._base.steps import Steps
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.binding import current_transaction
from saferetry._client.retry.operation_budget import has_outer_retries
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.budget import RetryBudget
from saferetry._engine.transaction.outside import outside_transaction
from saferetry._engine.transaction.scopes import active_scopes
from saferetry._error_details import exc_info_of, format_for_log
from saferetry._handlers.idempotency.decorated import is_decorated
from saferetry.errors import TransactionUsageError

_NOT_AWAITED = "only an async handler awaits an async callback: pass a plain function"

_log = logging.getLogger("saferetry")


def best_effort_on_commit[**P](
    function: Callable[P, object], /, *args: P.args, **kwargs: P.kwargs
) -> None:
    """In a handler, have `function(*args, **kwargs)` called if this attempt commits.

    It is for counters, caches and log lines. Nothing is stored or retried, so a crash or a commit
    with an unknown outcome loses the callback. For an effect that must happen, such as an email,
    use `App.after_commit`.

    Callbacks run in order, in the handler's thread or task and outside any transaction, before the
    call returns. An async handler awaits async ones, but not a returned future, such as `gather`'s.
    An exception is logged, and neither stops the others nor fails the call. A nested call or an
    inner transaction that is rolled back drops its own callbacks. A call that records no key runs
    again at a repeat, and so do its callbacks.

    Raises:
        TypeError: the function is a handler, an after-commit function or a generator function, or
            it is async and the handler is not.
        TransactionUsageError: no handler's transaction is open here.

    Example:
        saferetry.best_effort_on_commit(orders_total.inc, len(orders))
    """
    transaction = _handlers_transaction()
    if transaction is None:
        raise TransactionUsageError(
            "best_effort_on_commit needs a handler's transaction, and is no decorator: call it "
            "inside a function with @app.once or @app.topic (not transaction=False), and not in "
            "outside_transaction(). Pass the handler's context to threads: asyncio.to_thread(f), "
            "pool.submit(copy_context().run, f)"
        )
    _check(function, can_await=is_async(transaction.session.client))
    transaction.add_callback(partial(_run, partial(function, *args, **kwargs), transaction.budget))


def _handlers_transaction() -> Transaction | None:
    transaction = current_transaction.get()
    # The transaction with which `feed` and `drain` keep real clients out has no scope.
    return transaction if isinstance(transaction, Transaction) and active_scopes.get() else None


def _check(function: object, *, can_await: bool) -> None:
    if not callable(function):
        raise TypeError(
            f"best_effort_on_commit takes a function, not {type(function).__name__}: write "
            "best_effort_on_commit(function, argument), without calling the function"
        )
    if is_decorated(function):
        raise TypeError(
            "best_effort_on_commit can lose its callback, and so takes neither a handler nor an "
            "after-commit function: call it directly, so that its work commits with this handler's"
        )
    if inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function):
        raise TypeError(
            "best_effort_on_commit has got a generator function, whose body a call would not run: "
            "pass a function without `yield`"
        )
    if inspect.iscoroutinefunction(function) and not can_await:
        raise TypeError(f"best_effort_on_commit: {_NOT_AWAITED}")


def _run(call: partial[object], budget: RetryBudget, handler: str) -> Steps[None]:
    """Call a callback. The handler's work is done, so an error is only logged."""
    budget.on_callback_start()
    # A handler on another cluster may have made the call, and its rollback must not undo this.
    context = nullcontext() if _handlers_transaction() is None else outside_transaction()
    token = has_outer_retries.set(False)  # nothing repeats a callback's operations but the client
    try:
        with context:
            result = yield from call_handler(partial(_without_future, call))
    except Exception as exc:  # noqa: BLE001 - the application's own
        _log_failure(call, handler, format_for_log(exc), exc)
    else:
        if inspect.iscoroutine(result):  # as from a lambda, in a plain handler
            result.close()
            _log_failure(call, handler, f"TypeError: {_NOT_AWAITED}")
    finally:
        has_outer_retries.reset(token)


def _without_future(call: partial[object]) -> object:
    """Call a callback, and drop a task or a future that it returns, as `cache.pop` may.

    Those need no `await` to run. They may never end, and would be cancelled with the caller.
    """
    result = call()
    return None if asyncio.isfuture(result) else result


def _log_failure(
    call: partial[object], handler: str, description: str, exc: Exception | None = None
) -> None:
    named = call.func if inspect.isroutine(call.func) else type(call.func)
    _log.error(
        "%s has committed, but its callback %s failed with %s",
        handler,
        getattr(named, "__qualname__", "without a name"),
        description,
        exc_info=exc_info_of(exc),
    )
