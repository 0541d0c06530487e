"""How far an app has come in its topics, read without a consumer and without changing anything.

Offsets and failures come from MongoDB, and so are known while Kafka is down.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from contextlib import closing, contextmanager
from dataclasses import replace

from confluent_kafka import Consumer, KafkaException, Message, TopicPartition

from saferetry._base import clock
from saferetry._worker.consumer.admin.reading import ask_patiently, read_first_messages
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue
from saferetry._worker.consumer.offsets.assignment import missing_offset
from saferetry._worker.consumer.offsets.refusal import Refusal
from saferetry._worker.consumer.offsets.store import OffsetStore, offsets_collection
from saferetry._worker.consumer.offsets.topic_offsets import TopicOffsets
from saferetry._worker.health.model import AppReport, PartitionReport, Release, TopicReport
from saferetry._worker.health.stored import StoredState
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.cluster import (
    REQUEST_TIMEOUT,
    Cluster,
    ClusterInfo,
    answered,
    log_ranges,
)
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.registry import Registry
from saferetry._worker.runtime.blocking import step_runner_for
from saferetry.errors import SafeRetryError


class ProgressReader:
    """Reads the state of an app that has topics, once.

    Args:
        app: the app's name.
        registry: its topics and stores.
        kafka: librdkafka settings, or None if there are none.
    """

    def __init__(self, app: str, registry: Registry, kafka: Mapping[str, object] | None) -> None:
        self._app = app
        self._topics = {topic.name: topic for topic in registry.topics}
        self._release = Release.of(registry.topics, registry.functions)
        self._records = registry.records
        self._kafka = kafka
        self._kafka_errors: list[str] = []
        self._offsets = offsets_collection(self._records.client, self._records.database)
        self._run_steps = step_runner_for(self._records.client)

    def read(self) -> AppReport:
        """Return the stored state, completed by Kafka's."""
        config, cluster = self._describe_cluster() or (None, ClusterInfo("", {}))
        # Offsets are read before the logs: a consumer could otherwise pass the end of one.
        state = StoredState(self._records.client, self._records.database)
        report = self._run_steps(state.of_app(self._app, self._release, cluster.topic_ids))
        topics = list(report.topics)
        if config is not None:
            topics = [self._complete(topic, config, cluster) for topic in topics]
            lost = self._find_lost(topics, config, cluster)
            topics = [
                replace(topic, lost_letters=lost.get(topic.name, topic.lost_letters))
                for topic in topics
            ]
        return replace(report, topics=topics, kafka_errors=self._kafka_errors)

    @contextmanager
    def _noting_errors(self) -> Iterator[None]:
        """End the block at an error, and leave the rest of the report to be read."""
        try:
            yield
        except SafeRetryError as exc:
            self._kafka_errors.append(str(exc))
        except KafkaException as exc:
            self._kafka_errors.append(exc.args[0].str())

    def _describe_cluster(self) -> tuple[KafkaConfig, ClusterInfo] | None:
        if self._kafka is None:
            self._kafka_errors.append(
                "no broker is given: set SAFERETRY_KAFKA_BOOTSTRAP_SERVERS, or pass --kafka"
            )
            return None
        dead_letter_topics = filter(None, self._release.topics.values())
        names = list(dict.fromkeys([*self._topics, *dead_letter_topics]))
        with self._noting_errors():
            config = KafkaConfig(self._app, self._kafka)
            with closing(Cluster(self._kafka, names)) as connection:
                cluster = connection.describe(missing_ok=True)
            missing = [name for name in names if name not in cluster.topics]
            self._kafka_errors += [f"there is no topic {name!r}" for name in missing]
            return config, cluster
        return None

    def _complete(
        self, topic: TopicReport, config: KafkaConfig, cluster: ClusterInfo
    ) -> TopicReport:
        if topic.name in cluster.topics:
            with (
                self._noting_errors(),
                closing(clients.offsets_client(config.settings, self._app)) as consumer,
            ):
                topic = replace(
                    topic, partitions=self._partitions(topic, config, cluster, consumer)
                )
        return topic

    def _find_lost(
        self, topics: Iterable[TopicReport], config: KafkaConfig, cluster: ClusterInfo
    ) -> dict[str, list[str]]:
        """Return each topic's lost letters, and read a shared dead-letter topic only once."""
        sharing = defaultdict[str | None, list[str]](list)
        for topic in topics:
            if topic.letters.count and topic.dead_letter_topic in cluster.topics:
                sharing[topic.dead_letter_topic].append(topic.name)
        lost = {}
        for names in sharing.values():
            with self._noting_errors():
                handlers = [self._topics[name] for name in names]
                queue = DeadLetterQueue(self._app, self._records, handlers, config.settings)
                origins = queue.find_lost()
                for name in names:
                    lost[name] = [origin for origin in origins if origin.startswith(f"{name}/")]
        return lost

    def _partitions(
        self, topic: TopicReport, config: KafkaConfig, cluster: ClusterInfo, consumer: Consumer
    ) -> list[PartitionReport]:
        """Describe each partition from the store that a consumer would get for it."""
        info = cluster.topics[topic.name]
        partitions = [TopicPartition(topic.name, number) for number in range(info.partition_count)]
        # In a consumer's order: an offset is always stored before it is committed.
        commits = self._commits_of_new(topic, partitions, consumer)
        offsets = TopicOffsets(self._offsets, self._app, topic.name, cluster)
        self._run_steps(offsets.load())
        stores = {each: offsets.peek(each.partition) for each in partitions}
        # In this order, a message that arrives in between cannot look like an open transaction.
        high_watermarks = _high_watermarks(config, list(filter(cluster.has_leader, partitions)))
        logs = log_ranges(consumer, [each for each in partitions if each in high_watermarks])
        if silent := [str(store) for each, store in stores.items() if each not in logs]:
            self._kafka_errors.append(f"no leader answers for {', '.join(silent)}")

        replaced = _find_replaced_logs(config, stores.values(), logs)
        ages = _ages_of_next_messages(config, stores, logs)
        missing = {
            each: missing_offset(offsets, stores[each], each, config.offset_reset)
            for each in commits
        }
        in_flight = {(each.number, each.offset): each.in_flight for each in topic.partitions}
        return [
            PartitionReport(
                store.partition,
                offset=store.next_offset,
                log=logs.get(each),
                high_watermark=high_watermarks.get(each),
                refusal=store.refusal or replaced.get(each),
                missing=missing.get(each),
                in_flight=in_flight.get((store.partition, store.next_offset)),
                oldest=ages.get(each),
            )
            for each, store in stores.items()
        ]

    def _commits_of_new(
        self, topic: TopicReport, partitions: list[TopicPartition], consumer: Consumer
    ) -> list[TopicPartition]:
        """Return the group's offsets for the partitions that have no stored one."""
        known = {each.number for each in topic.partitions if each.offset is not None}
        new = [each for each in partitions if each.partition not in known]
        if not new:
            return []
        commits = answered(ask_patiently(lambda: consumer.committed(new, timeout=REQUEST_TIMEOUT)))
        if len(commits) < len(new):
            self._kafka_errors.append(f"the group's offsets of {topic.name} are not available")
        return commits


def _high_watermarks(
    config: KafkaConfig, partitions: list[TopicPartition]
) -> dict[TopicPartition, int]:
    """Return the ends of the logs. For a `read_committed` client, an open transaction ends one."""
    settings = {**config.settings, "isolation.level": "read_uncommitted"}
    with closing(clients.offsets_client(settings, config.app)) as consumer:
        return {each: log.stop for each, log in log_ranges(consumer, partitions).items()}


def _ages_of_next_messages(
    config: KafkaConfig,
    stores: Mapping[TopicPartition, OffsetStore],
    logs: Mapping[TopicPartition, range],
) -> dict[TopicPartition, float]:
    """Return, by its timestamp, the age in seconds of each partition's oldest waiting message."""
    starts = []
    for partition, log in logs.items():
        offset = stores[partition].next_offset
        if offset is not None and max(offset, log.start) < log.stop:
            start = max(offset, log.start)
            starts.append(TopicPartition(partition.topic, partition.partition, start))
    return {
        partition: max(0.0, clock.since_epoch() - milliseconds / 1000)
        for partition, message in read_first_messages(config, starts).items()
        if (milliseconds := message.timestamp()[1]) > 0
    }


def _find_replaced_logs(
    config: KafkaConfig, stores: Iterable[OffsetStore], logs: Mapping[TopicPartition, range]
) -> dict[TopicPartition, Refusal]:
    """Read each partition's last processed message again, and return those that are another.

    Raises:
        KafkaException: A partition cannot be read.
    """
    checked = {}
    for store in stores:
        offset = _last_processed_offset(store)
        start = TopicPartition(store.topic, store.partition, offset)
        if store.refusal is None and offset in logs.get(start, ()):
            checked[start] = store
    messages = read_first_messages(config, list(checked))
    return {
        partition: Refusal()
        for partition, message in messages.items()
        if _is_replacement(message, checked[partition])
    }


def _last_processed_offset(store: OffsetStore) -> int:
    """Return the offset of a message that could be recognized, or -1 if there is none."""
    if store.loaded_landmark is not None:
        return store.loaded_landmark.offset
    return -1 if store.loaded_position.epoch is None else store.loaded_position.offset - 1


def _is_replacement(message: Message, store: OffsetStore) -> bool:
    landmark = store.loaded_landmark
    is_replaced = landmark is not None and landmark.is_replaced_by(message)
    return is_replaced or store.loaded_position.is_contradicted_by(message)
