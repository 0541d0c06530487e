"""Retries of the consumer's own requests."""

from __future__ import annotations

import threading

import tenacity
from confluent_kafka import KafkaError, KafkaException

from saferetry._error_codes import is_transient
from saferetry._kafka.offsets import OffsetMovedError
from saferetry.errors import SafeRetryError

_MAX_BACKOFF = 1.0  # seconds

# `KafkaError.retriable()` is set by the transactional producer only, so the codes are listed here.
_TRANSIENT_CODES = frozenset(
    {
        # The connection
        KafkaError._ALL_BROKERS_DOWN,
        KafkaError._DESTROY_BROKER,
        KafkaError._RESOLVE,
        KafkaError._SSL,
        KafkaError._TIMED_OUT,
        KafkaError._TIMED_OUT_QUEUE,
        KafkaError._TRANSPORT,
        KafkaError._UNKNOWN_BROKER,
        KafkaError.BROKER_NOT_AVAILABLE,
        KafkaError.NETWORK_EXCEPTION,
        KafkaError.REQUEST_TIMED_OUT,
        # The group's coordinator
        KafkaError._WAIT_COORD,
        KafkaError.COORDINATOR_LOAD_IN_PROGRESS,
        KafkaError.COORDINATOR_NOT_AVAILABLE,
        KafkaError.NOT_COORDINATOR,
        KafkaError.UNSTABLE_OFFSET_COMMIT,
        # The membership, which librdkafka renews by itself
        KafkaError._ASSIGNMENT_LOST,
        KafkaError._MAX_POLL_EXCEEDED,
        KafkaError.FENCED_MEMBER_EPOCH,
        KafkaError.ILLEGAL_GENERATION,
        KafkaError.REBALANCE_IN_PROGRESS,
        KafkaError.STALE_MEMBER_EPOCH,
        KafkaError.UNKNOWN_MEMBER_ID,
        # A partition's leader
        KafkaError.FENCED_LEADER_EPOCH,
        KafkaError.KAFKA_STORAGE_ERROR,
        KafkaError.LEADER_NOT_AVAILABLE,
        KafkaError.NOT_LEADER_FOR_PARTITION,
        KafkaError.OFFSET_NOT_AVAILABLE,
        KafkaError.REPLICA_NOT_AVAILABLE,
        KafkaError.UNKNOWN_LEADER_EPOCH,
        # Metadata that has not reached every broker, or a topic that is being recreated
        KafkaError._UNKNOWN_PARTITION,
        KafkaError._UNKNOWN_TOPIC,
        KafkaError._WAIT_CACHE,
        KafkaError.UNKNOWN_TOPIC_ID,
        KafkaError.UNKNOWN_TOPIC_OR_PART,
    }
)


def is_transient_kafka_error(error: KafkaError) -> bool:
    """Return whether an error may pass by itself, as in a broker restart or a rebalance."""
    return not error.fatal() and (error.retriable() or error.code() in _TRANSIENT_CODES)


def is_broker_unavailable(exc: BaseException) -> bool:
    """Return whether an error means that Kafka is unreachable or not ready yet."""
    cause = exc.__cause__ if isinstance(exc, SafeRetryError) else exc
    return isinstance(cause, KafkaException) and is_transient_kafka_error(cause.args[0])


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
