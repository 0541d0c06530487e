"""Looking up a Kafka cluster's IDs, its partitions and the ends of their logs."""

import threading
from collections.abc import Iterable, Mapping
from concurrent.futures import Future, wait
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, cast

from confluent_kafka import (
    OFFSET_BEGINNING,
    OFFSET_END,
    Consumer,
    KafkaError,
    KafkaException,
    Message,
    TopicCollection,
    TopicPartition,
)
from confluent_kafka.admin import AdminClient

from saferetry._worker.kafka import clients
from saferetry._worker.kafka.closing import CLOSE_TIMEOUT, close_admin, close_aside
from saferetry._worker.kafka.config import KafkaConfig, has_login
from saferetry._worker.kafka.errors import is_broker_unavailable, is_transient_kafka_error
from saferetry._worker.kafka.logins import is_rejection
from saferetry._worker.kafka.topic_ids import share_topic_ids
from saferetry.errors import ConfigurationError, SafeRetryError

if TYPE_CHECKING:
    from confluent_kafka.admin._group import ConsumerGroupDescription
    from confluent_kafka.admin._topic import TopicDescription


REQUEST_TIMEOUT = 10.0  # seconds to wait for a broker's response

_CALLBACK_INTERVAL = 0.1  # seconds
_CONNECTED_TIMEOUT = 1.0  # seconds for the answer of a broker that is already connected
_ANY_TOPIC = "__consumer_offsets"  # a broker answers for it, also if only to refuse access


@dataclass(frozen=True, slots=True)
class TopicInfo:
    """A topic's ID, its number of partitions, and those of them that have a leader."""

    topic_id: str
    partition_count: int
    available: frozenset[int]


@dataclass(frozen=True, slots=True)
class ClusterInfo:
    """A cluster's ID, which is empty if the broker reports none, and its topics by name."""

    cluster_id: str
    topics: Mapping[str, TopicInfo]

    @property
    def topic_ids(self) -> dict[str, str]:
        """The topics' IDs by name."""
        return {name: topic.topic_id for name, topic in self.topics.items()}

    def has_leader(self, partition: TopicPartition) -> bool:
        """Return whether a broker serves the partition."""
        topic = self.topics.get(partition.topic)
        return topic is not None and partition.partition in topic.available


class Cluster:
    """A connection for describing the same topics repeatedly. Close it. Not thread-safe."""

    def __init__(self, settings: Mapping[str, object], topics: Iterable[str]) -> None:
        share_topic_ids()
        self._settings = settings
        self._topics = list(topics)
        self._admin: AdminClient | None = None
        self._closing: threading.Thread | None = None
        self._connection_errors: dict[int, KafkaError] = {}
        self._cluster_id = ""
        self._topic_ids: dict[str, str] = {}

    def describe(
        self, timeout: float = REQUEST_TIMEOUT, *, missing_ok: bool = False
    ) -> ClusterInfo:
        """Ask a broker about the cluster and the topics.

        Args:
            timeout: Seconds to wait for the answer.
            missing_ok: Leave out a topic that does not exist, instead of raising.

        Raises:
            ConfigurationError: A setting is invalid, the login or the TLS handshake has failed, or
                a topic is missing or not readable.
            SafeRetryError: Kafka or its token service is unreachable.
        """
        if self._admin is None:
            self._admin = self._connect()
        try:
            topics = self._describe_topics(self._admin, timeout, missing_ok=missing_ok)
            topic_ids = {name: topic.topic_id for name, topic in topics.items()}
            if topics and topic_ids != self._topic_ids:
                metadata = self._admin.list_topics(next(iter(topics)), timeout=timeout)
                self._cluster_id = str(metadata.cluster_id or "")
                self._topic_ids = topic_ids
        except KafkaException as exc:
            raise self._disconnect_after(exc) from exc
        self._connection_errors.clear()
        return ClusterInfo(self._cluster_id, topics)

    def describe_group(self, group: str) -> ConsumerGroupDescription:
        """Ask about a consumer group. It raises like `describe`.

        A worker must not use it: a group call can abort the process while a broker restarts.
        """
        if self._admin is None:
            self._admin = self._connect()
        try:
            futures = self._admin.describe_consumer_groups([group], request_timeout=REQUEST_TIMEOUT)
            return cast("ConsumerGroupDescription", _wait_for(self._admin, futures[group]))
        except KafkaException as exc:
            raise self._disconnect_after(exc) from exc

    def log_in(self, timeout: float) -> None:
        """Make a request that needs no ACL, to any broker. It raises like `describe`."""
        if self._admin is None:
            self._admin = self._connect()
        try:
            _ask_any_broker(self._admin, timeout)
        except KafkaException as exc:
            raise self._disconnect_after(exc) from exc

    def close(self) -> None:
        """Disconnect, and wait briefly for that."""
        self._disconnect()
        if self._closing is not None:
            self._closing.join(CLOSE_TIMEOUT)

    def _disconnect(self) -> None:
        if self._admin is not None:
            self._closing = close_aside(partial(close_admin, self._admin))
            self._admin = None

    def _disconnect_after(self, exc: KafkaException) -> SafeRetryError:
        """Close the client, which would keep asking the same broker, and return what to raise."""
        is_refusal = any(map(is_rejection, self._connection_errors.values()))
        if is_refusal and self._admin is not None:
            # The request went to one broker, which may be the only one that refuses.
            with suppress(KafkaException):
                _ask_any_broker(self._admin, _CONNECTED_TIMEOUT)
                is_refusal = False
        self._disconnect()
        error_class = ConfigurationError if is_refusal else SafeRetryError
        return error_class(f"cannot reach Kafka at {self._details(exc)}")

    def _connect(self) -> AdminClient:
        # The callback must not refer to `self`: the cycle would keep the connection open.
        errors = self._connection_errors

        def on_error(error: KafkaError) -> None:
            if error.code() != KafkaError._ALL_BROKERS_DOWN:
                errors[error.code()] = error

        return clients.metadata_admin(self._settings, on_error)

    def _describe_topics(
        self, admin: AdminClient, timeout: float, *, missing_ok: bool
    ) -> dict[str, TopicInfo]:
        topics = {}
        futures = admin.describe_topics(TopicCollection(self._topics), request_timeout=timeout)
        for name, future in futures.items():
            try:
                topics[name] = _topic_info(_wait_for(admin, future))
            except KafkaException as exc:
                is_missing = exc.args[0].code() == KafkaError.UNKNOWN_TOPIC_OR_PART
                if is_missing and missing_ok:
                    continue
                if is_broker_unavailable(exc) and not is_missing:
                    raise
                raise ConfigurationError(
                    f"cannot read topic {name!r} at {self._details(exc)}: "
                    "create it, or grant this user read access"
                ) from exc
        return topics

    def _details(self, exc: KafkaException) -> str:
        """Describe a failure. After a rejected login, the request itself has only timed out."""
        error = exc.args[0]
        reasons = [each.str() for each in self._connection_errors.values()]
        reasons.append(f"{error.name()}, {error.str()}")
        return f"{self._settings.get('bootstrap.servers')} ({'; '.join(reasons)})"


def describe_cluster(settings: Mapping[str, object], topics: list[str]) -> ClusterInfo:
    """Connect, and call `Cluster.describe` once."""
    with closing(Cluster(settings, topics)) as cluster:
        return cluster.describe()


def check_login(settings: Mapping[str, object]) -> None:
    """Try the settings' login and TLS, whose failure a plain client reports as a timeout.

    Raises:
        ConfigurationError: The login or the TLS handshake has failed.
        SafeRetryError: Kafka or its token service is unreachable.
    """
    if has_login(settings):
        with closing(Cluster(settings, ())) as cluster:
            cluster.log_in(REQUEST_TIMEOUT)


def log_ranges(consumer: Consumer, partitions: list[TopicPartition]) -> dict[TopicPartition, range]:
    """Return the offsets that each log retains, with two requests to each leader.

    A partition that got no answer is left out.

    Raises:
        KafkaException: The lookup has failed as a whole, or permanently.
    """
    if not partitions:
        return {}

    def look_up(end: int) -> dict[TopicPartition, int]:
        # As timestamps, the logical offsets stand for the two ends of the log.
        query = [TopicPartition(each.topic, each.partition, end) for each in partitions]
        answers = answered(consumer.offsets_for_times(query, timeout=REQUEST_TIMEOUT))
        # As a key, a TopicPartition is compared without its offset.
        return {answer: answer.offset for answer in answers if answer.offset >= 0}

    starts = look_up(OFFSET_BEGINNING)
    ends = look_up(OFFSET_END)
    return {each: range(starts[each], ends[each]) for each in starts if each in ends}


def log_starts(
    config: KafkaConfig, partitions: Iterable[tuple[str, int]]
) -> dict[tuple[str, int], int]:
    """Return the first retained offset of each topic and partition for which Kafka answers."""
    try:
        with closing(clients.watermark_reader(config)) as consumer:
            logs = log_ranges(consumer, [TopicPartition(*each) for each in partitions])
    except KafkaException, SafeRetryError:
        return {}
    return {(each.topic, each.partition): log.start for each, log in logs.items()}


def answered(results: list[TopicPartition]) -> list[TopicPartition]:
    """Return the results that have no error. The others are unknown, whatever their offset says.

    Raises:
        KafkaException: An error is permanent.
    """
    for result in results:
        if result.error is not None and not is_transient_kafka_error(result.error):
            raise KafkaException(result.error)
    return [result for result in results if result.error is None]


def _ask_any_broker(admin: AdminClient, timeout: float) -> None:
    """Request metadata. Unlike an admin request, that goes to whichever broker is connected."""
    try:
        admin.list_topics(_ANY_TOPIC, timeout=timeout)
    finally:
        admin.poll(0)  # delivers the errors of the connections


def _wait_for[T](admin: AdminClient, future: Future[T]) -> T:
    """Serve the client's callbacks, such as an OAuth token refresh, until a request has ended."""
    while True:
        is_done = wait([future], _CALLBACK_INTERVAL).done
        admin.poll(0)
        if is_done:
            return future.result()


def _topic_info(description: TopicDescription) -> TopicInfo:
    available = frozenset(
        partition.id
        for partition in description.partitions
        if partition.leader is not None and partition.leader.id >= 0
    )
    topic_id = cast("object | None", description.topic_id)
    return TopicInfo(str(topic_id or ""), len(description.partitions), available)


def topic_partition_of(message: Message) -> TopicPartition:
    """Return the partition that a message was consumed from."""
    return TopicPartition(cast("str", message.topic()), cast("int", message.partition()))
