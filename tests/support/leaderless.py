"""A Kafka cluster in which a topic can lose its leader while the coordinators go on working."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, NewTopic

from tests.support import eventually, random_name
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster, KraftNode

_TIMEOUT = 120.0  # seconds
_OFFSETS = "__consumer_offsets"
_SENTINEL = "sentinel"  # shares the fate of all fragile topics
_PROPERTIES = {
    "broker.session.timeout.ms": 3_000,  # after which a silent broker leads nothing
    "broker.heartbeat.interval.ms": 300,
    "offsets.topic.num.partitions": 2,
    "min.insync.replicas": 1,
    "transaction.state.log.min.isr": 1,
}


class FragileKafka(Broker):
    """The first node has the controller and coordinates transactions. The others may fail.

    Attributes:
        fragile: The other nodes. They replicate the topics of `create_fragile_topic`.
    """

    def __init__(self, replicas: int = 1, **options: str) -> None:
        cluster = KraftCluster(1 + replicas, _PROPERTIES, controllers=1, **options)
        super().__init__(cluster)
        self.fragile: Sequence[KraftNode] = cluster.nodes[1:]
        self.address = cluster.nodes[0].address

    def restart(self) -> None:
        super().restart()
        compacted = {"cleanup.policy": "compact"}
        self._create("__transaction_state", [[0]], compacted)
        self._create(_OFFSETS, [[0], [1]], compacted)
        self.create_fragile_topic(_SENTINEL)

    def create_topic(self, name: str, partitions: int = 1, config=None) -> None:
        """Create a topic that never loses its leader."""
        self._create(name, [[0]] * partitions, config)

    def create_fragile_topic(self, name: str) -> None:
        """Create a topic whose only partition is on the fragile nodes."""
        self._create(name, [[node.id for node in self.fragile]])

    def new_group(self, *, is_fragile: bool) -> str:
        """Return the name of a group whose offsets are on a fragile node, or on the first."""
        while True:
            name = random_name("saferetry")
            # Kafka takes Java's hash code modulo 2, whose parity is that of the characters' sum.
            if sum(name.encode()) % 2 == is_fragile:
                return name

    @contextmanager
    def suspended(self) -> Iterator[None]:
        """Suspend the only fragile node, and wait until its partitions have no leader."""
        [node] = self.fragile
        with node.process.pause():
            self._wait_for_leader(exists=False)
            yield
        self._wait_for_leader(exists=True)

    @contextmanager
    def crashed(self) -> Iterator[None]:
        """Kill all fragile nodes, and wait until their partitions have no leader."""
        for node in self.fragile:
            node.kill()
        self._wait_for_leader(exists=False)
        try:
            yield
        finally:
            for node in self.fragile:
                node.process.start()
            self._wait_for_leader(exists=True)

    def wait_until_in_sync(self) -> None:
        """Wait until every replica is back."""
        for node in self.fragile:
            node.wait_until_ready()

    def _wait_for_leader(self, *, exists: bool) -> None:
        def has_changed() -> bool:
            # A client that knows a suspended node may keep asking that one.
            settings = {"bootstrap.servers": self.address, "log_level": 0}
            with AdminClient(settings) as admin, suppress(KafkaException):
                topic = admin.list_topics(_SENTINEL, 2).topics[_SENTINEL]
                return (topic.partitions[0].leader >= 0) == exists
            return False

        eventually(has_changed, _TIMEOUT, interval=0.2)

    def _create(self, name: str, replicas: list[list[int]], config=None) -> None:
        topic = NewTopic(name, len(replicas), replica_assignment=replicas, config=config or {})
        self.admin.create_topics([topic])[name].result(_TIMEOUT)
        self.wait_for_leaders(name, len(replicas))
