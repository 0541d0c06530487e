"""Passes on whatever a thread raises, so that none ends unnoticed."""

import sys
import threading
from collections.abc import Callable
from concurrent.futures import Future

from saferetry.errors import SafeRetryError


def caught() -> BaseException:
    """Return what a bare `except` has caught, as an exception.

    confluent-kafka's `KafkaError` can be raised, although it is no `BaseException`.
    """
    raised: object = sys.exception()
    if isinstance(raised, BaseException):
        return raised
    return SafeRetryError(f"the thread {threading.current_thread().name} has raised {raised}")


def call_in_thread[T](name: str, call: Callable[[], T]) -> Future[T]:
    """Start a daemon thread, and return its outcome, which the caller must look at."""
    outcome: Future[T] = Future()

    def report_outcome() -> None:
        try:
            outcome.set_result(call())
        except:  # noqa: E722 - see `caught`
            outcome.set_exception(caught())

    threading.Thread(target=report_outcome, name=name, daemon=True).start()
    return outcome
