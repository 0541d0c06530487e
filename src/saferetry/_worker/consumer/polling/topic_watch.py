"""Noticing that a topic has been recreated under a running consumer.

librdkafka goes on at the old offset in the new topic, and a message does not carry its topic's ID.
So messages are accepted only while a recent answer confirms the ID.
"""

import math
from collections.abc import Iterable

from confluent_kafka import TopicPartition

from saferetry._base import clock
from saferetry._worker.consumer.offsets.store import UNKNOWN_TOPIC_IDS
from saferetry._worker.kafka.cluster import Cluster, ClusterInfo
from saferetry._worker.kafka.errors import is_broker_unavailable
from saferetry._worker.runtime.status import StatusReporter
from saferetry.errors import SafeRetryError

# All durations are in seconds.
# Half of `fetch.error.backoff.ms`, for which librdkafka waits after a fetch from a deleted topic.
_MAX_AGE = 0.25
_IDLE_INTERVAL = 5.0
_MIN_TIMEOUT = 2.0  # short, so that one frozen broker does not hold up the others' partitions
_MAX_TIMEOUT = 10.0


class TopicReplacedError(Exception):
    """The topic that is named has a new ID, so the positions held in memory are void."""


class TopicWatch:
    """Keeps the description of the topics fresh, which also shows whether Kafka is reachable.

    Raises:
        ConfigurationError: A setting is invalid, or a topic is missing or not readable.
        SafeRetryError: Kafka is unreachable.
    """

    def __init__(self, cluster: Cluster, reporter: StatusReporter) -> None:
        self._cluster = cluster
        self._reporter = reporter
        self._info = cluster.describe()
        self._topic_ids = self._info.topic_ids
        self._former_ids: set[str] = set()
        self._checked_at = -math.inf
        self._timeout = _MIN_TIMEOUT

    @property
    def is_reachable(self) -> bool:
        """Whether the last check has confirmed any topic."""
        return bool(self._info.topics)

    def find_leaderless(self, partitions: Iterable[TopicPartition]) -> TopicPartition | None:
        """Return one of the partitions that had no leader at the last check, if there is any."""
        described = (each for each in partitions if each.topic in self._info.topics)
        return next((each for each in described if not self._info.has_leader(each)), None)

    def is_served(self, partition: TopicPartition) -> bool:
        """Return whether the last check got an answer, in which the partition has a leader."""
        return self._info.has_leader(partition)

    def check_if_idle(self) -> None:
        """Call `confirmed` if nothing else has for a while."""
        if clock.monotonic() - self._checked_at > _IDLE_INTERVAL:
            self.confirmed()

    def confirmed(self) -> ClusterInfo:
        """Describe the topics whose IDs are known to be unchanged: none, during an outage.

        Raises:
            TopicReplacedError: An ID has changed. Further calls compare with the new one.
            ConfigurationError: A topic is no longer readable.
        """
        if clock.monotonic() - self._checked_at > _MAX_AGE:
            self._info = self._check()
            self._checked_at = clock.monotonic()
        return self._info

    def _check(self) -> ClusterInfo:
        try:
            info = self._cluster.describe(self._timeout, missing_ok=True)
        except SafeRetryError as exc:
            if not is_broker_unavailable(exc):
                raise
            self._timeout = min(self._timeout + _MIN_TIMEOUT, _MAX_TIMEOUT)
            self._reporter.report("cluster", str(exc))
            return ClusterInfo("", {})
        self._timeout = _MIN_TIMEOUT

        # A broker whose metadata lags may still describe the deleted topic.
        topics = {
            name: topic
            for name, topic in info.topics.items()
            if topic.topic_id not in self._former_ids
        }
        for name, topic in topics.items():
            self._compare(name, topic.topic_id)
        if missing := self._topic_ids.keys() - topics.keys():
            self._reporter.report("cluster", f"Kafka has no topic {', '.join(sorted(missing))}")
        else:
            self._reporter.resolve("cluster")
        return ClusterInfo(info.cluster_id, topics)

    def _compare(self, name: str, topic_id: str) -> None:
        previous = self._topic_ids[name]
        if topic_id == previous or topic_id in UNKNOWN_TOPIC_IDS:
            return
        if previous not in UNKNOWN_TOPIC_IDS:
            self._former_ids.add(previous)
        self._topic_ids[name] = topic_id
        raise TopicReplacedError(name)
