"""Answers the same questions about each kind of work: a call, a timer, a batch, `on_failure`."""

from collections.abc import Callable
from typing import Protocol, runtime_checkable

from saferetry._engine.attempt.model import Failed, UnitOfWork
from saferetry._engine.attempt.verdict import Verdict, decide
from saferetry._handlers.idempotency.batch import BatchInvocation
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.invocation import Fallback


@runtime_checkable
class _HasHandler(Protocol):
    """A decorated call, a timer or a batch. A batch has None while it calls `on_failure`."""

    handler: Handler | None


@runtime_checkable
class _MessageBatch(Protocol):
    """The consumer's `MessageBatch`, which cannot be imported without confluent-kafka."""

    call_count: int
    has_one_message: bool


def function_of(work: UnitOfWork) -> Callable[..., object] | None:
    """Return the application's function that the work calls, if it is known."""
    if isinstance(work, Fallback):
        return work.on_failure
    handler = _handler_of(work)
    return None if handler is None else handler.function


def calls_in(work: UnitOfWork) -> int:
    """Return how many calls of the handler its latest attempt has made."""
    return work.call_count if isinstance(work, _MessageBatch) else 1


def runs_handler(work: UnitOfWork) -> bool:
    """Return whether the work calls the handler itself, and not its `on_failure`."""
    return _handler_of(work) is not None


def is_of_topic(work: UnitOfWork) -> bool:
    """Return whether a worker runs the work, so that no caller gets its result."""
    return isinstance(work, _MessageBatch)


def is_handlers_failure(work: UnitOfWork, error: BaseException) -> bool:
    """Return whether an error is neither listed in `retry_on` nor caused by an outage."""
    handler = _handler_of(work)
    retry_on = () if handler is None else handler.retry_on
    return decide(Failed(error), retry_on) in (Verdict.FAIL, Verdict.RAISE)


def is_divided_after_failure(work: UnitOfWork) -> bool:
    """Return whether it is a batch whose messages will be tried again in smaller batches."""
    if isinstance(work, BatchInvocation):
        return work.message_count > 1 and work.handler.on_failure is not None
    return isinstance(work, _MessageBatch) and not work.has_one_message


def _handler_of(work: UnitOfWork) -> Handler | None:
    return work.handler if isinstance(work, _HasHandler) else None
