"""Retries of the consumer's own requests, at startup and during a rebalance."""

from __future__ import annotations

import threading

import tenacity
from confluent_kafka import KafkaException

from saferetry._error_codes import is_transient
from saferetry._kafka.offsets import OffsetMovedError
from saferetry.errors import SafeRetryError

_MAX_BACKOFF = 1.0  # seconds


def is_broker_unavailable(exc: BaseException) -> bool:
    """Return whether an error means that Kafka is unreachable or not ready yet."""
    cause = exc.__cause__ if isinstance(exc, SafeRetryError) else exc
    if not isinstance(cause, KafkaException):
        return False
    error = cause.args[0]
    # A leading underscore marks librdkafka's client-side errors, such as _TIMED_OUT.
    return bool(error.retriable() or error.name().startswith("_"))


def is_retryable(exc: BaseException) -> bool:
    """Return whether a failed request to MongoDB or Kafka may succeed if it is repeated."""
    return is_transient(exc) or is_broker_unavailable(exc) or isinstance(exc, OffsetMovedError)


def retry_until(stopping: threading.Event, timeout: float | None = None) -> tenacity.Retrying:
    """Return a policy that retries with jittered backoff, and finally raises the last error.

    Args:
        stopping: Ends the retries when it is set.
        timeout: Seconds after which the retries end; None for no limit.
    """
    stop: tenacity.stop.stop_base = tenacity.stop_when_event_set(stopping)
    if timeout is not None:
        stop |= tenacity.stop_after_delay(timeout)
    return tenacity.Retrying(
        retry=tenacity.retry_if_exception(is_retryable),
        wait=tenacity.wait_random_exponential(max=_MAX_BACKOFF),
        stop=stop,
        sleep=tenacity.sleep_using_event(stopping),
        reraise=True,
    )
