"""Tells the errors of Kafka that may pass by themselves from those that last."""

import re

from confluent_kafka import KafkaError, KafkaException

from saferetry.errors import SafeRetryError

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
# All that a request learns of its connection's failed login, even if a token has merely expired.
# The cause goes to `error_cb`, where `logins` tells a rejection from an outage.
_FAILED_LOGIN = "Local: Authentication failure"
# librdkafka repeats a fetch at the same offset if the broker has answered it with an error. Only
# this text tells that from a missing permission, which is reported just once, and from a message
# that cannot be decoded, which is skipped. The code does not: a broker's `UNKNOWN` is negative too.
_FAILED_FETCH = re.compile(r"Fetch from broker -?\d+ failed at ")
# The code `_BAD_MSG` also stands for a response that cannot be parsed.
_BAD_CHECKSUM = "failed CRC32"

NO_TOKEN = "no token for Kafka: oauth_cb has failed or is too slow"  # noqa: S105 - a message


class TokenUnavailableError(SafeRetryError):
    """A client cannot log in for lack of an OAuth token. That is an outage of its service."""


class LastError:
    """An `error_cb` that keeps a client's latest error, for whatever waits for that client.

    Attributes:
        remark: To be appended to the description of the wait. Empty it when the client works.
    """

    def __init__(self) -> None:
        self.remark = ""

    def __call__(self, error: KafkaError) -> None:
        """Note an error, unless it only sums up the earlier ones."""
        if error.code() != KafkaError._ALL_BROKERS_DOWN:
            self.remark = f"; the client's last error: {error.str()}"


def is_transient_kafka_error(error: KafkaError) -> bool:
    """Return whether an error may pass by itself, as in a broker restart or a rebalance."""
    may_pass = error.retriable() or error.code() in _TRANSIENT_CODES or _FAILED_LOGIN in error.str()
    return may_pass and not error.fatal()


def is_failed_fetch(error: KafkaError) -> bool:
    """Return whether a broker has failed a partition's fetch, which librdkafka would repeat."""
    return _FAILED_FETCH.match(error.str()) is not None


def is_bad_checksum(error: KafkaError) -> bool:
    """Return whether a fetched batch does not match its checksum.

    librdkafka reads on, and can skip messages. Whatever else it has of that partition is void.
    """
    return error.code() == KafkaError._BAD_MSG and _BAD_CHECKSUM in error.str()


def is_broker_unavailable(exc: BaseException) -> bool:
    """Return whether an error means that Kafka is unreachable or not ready yet."""
    if isinstance(exc, TokenUnavailableError):
        return True
    cause = exc.__cause__ if isinstance(exc, SafeRetryError) else exc
    return isinstance(cause, KafkaException) and is_transient_kafka_error(cause.args[0])
