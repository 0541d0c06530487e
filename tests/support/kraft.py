"""The processes of a disposable Apache Kafka cluster in KRaft mode, on 127.0.0.1."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from confluent_kafka import KafkaException
from confluent_kafka.admin import AdminClient, ClusterMetadata

from saferetry._tools.lab.ports import reserve_port
from saferetry._tools.lab.process import LabError
from tests.support import eventually
from tests.support.kafka_distribution import VERSION, java_command, run_tool
from tests.support.process import Process

_TIMEOUT = 120.0  # seconds
_CLUSTER_ID = "c2FmZXJldHJ5LWthZmthMQ"  # any 16 bytes, in Base64
OTHER_CLUSTER_ID = "c2FmZXJldHJ5LWthZmthMg"
_PROPERTIES = {
    "controller.listener.names": "CONTROLLER",
    "auto.create.topics.enable": "false",
    # Groups form and expel their members quickly.
    "group.initial.rebalance.delay.ms": 0,
    "group.min.session.timeout.ms": 1_000,
    "group.consumer.min.session.timeout.ms": 1_000,
    "group.consumer.session.timeout.ms": 6_000,
    "group.consumer.min.heartbeat.interval.ms": 500,
    "group.consumer.heartbeat.interval.ms": 500,
    # Retention and compaction take effect within seconds.
    "log.initial.task.delay.ms": 0,
    "log.retention.check.interval.ms": 1_000,
    "log.cleaner.backoff.ms": 1_000,
    # A small footprint.
    "log.cleaner.dedupe.buffer.size": 4 << 20,
    "log.index.size.max.bytes": 1 << 20,
    "num.network.threads": 1,
    "num.io.threads": 2,
    "offsets.topic.num.partitions": 1,
    "transaction.state.log.num.partitions": 1,
}


class KraftNode:
    """One broker, which may also be a controller. It keeps its data when it is stopped.

    Attributes:
        id: Its `node.id`.
        address: Its plaintext listener as "host:port".
        controller_address: Its controller listener as "host:port".
        data: The folder of its logs, once it has been formatted.
    """

    def __init__(self, node_id: int, version: str, *, is_controller: bool = True) -> None:
        self.id = node_id
        self.is_controller = is_controller
        self._version = version
        self._port = reserve_port()
        self.address = f"127.0.0.1:{self._port}"
        self.controller_address = f"127.0.0.1:{reserve_port()}"

    def format(self, folder: Path, properties: Mapping[str, object], cluster_id: str) -> None:
        """Write the configuration and empty storage. `listeners` adds to the node's own."""
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir()
        self.data = folder / "data"
        listeners, roles = f"PLAINTEXT://{self.address}", "broker"
        if self.is_controller:
            listeners += f",CONTROLLER://{self.controller_address}"
            roles += ",controller"
        if "listeners" in properties:
            listeners += f",{properties['listeners']}"
        own = {"node.id": self.id, "log.dirs": self.data, "listeners": listeners}
        own["process.roles"] = roles
        file = folder / "server.properties"
        file.write_text(
            "".join(f"{name}={value}\n" for name, value in {**properties, **own}.items())
        )
        options = (f"--cluster-id={cluster_id}", f"--config={file}")
        run_tool(
            java_command(self._version, "kafka.tools.StorageTool", "format", *options),
            "format Kafka's log, which needs Java 17 or later",
        )
        command = java_command(self._version, "kafka.Kafka", str(file))
        self.process = Process(command, folder / "log")

    def start(self) -> None:
        """Start the stopped node, and wait until it is ready."""
        self.process.start()
        self.wait_until_ready()

    def stop(self) -> None:
        """Shut down in a controlled way, which hands over the leadership of its partitions."""
        self.process.terminate(_TIMEOUT)

    def kill(self) -> None:
        """Crash the node."""
        self.process.kill()

    def restart(self) -> None:
        """Stop and start the node, as one step of a rolling restart."""
        self.stop()
        self.start()

    def wait_until_ready(self) -> None:
        """Wait until the node serves clients and all its replicas are in sync."""
        self.process.wait_for_port(self._port, _TIMEOUT)
        admin = AdminClient({"bootstrap.servers": self.address, "log_level": 0})
        deadline = time.monotonic() + _TIMEOUT
        while time.monotonic() < deadline:
            self.process.check_running()
            with suppress(KafkaException):
                if self._is_in_sync(admin.list_topics(timeout=5)):
                    return
            time.sleep(0.1)
        raise LabError(f"Kafka is not ready after {_TIMEOUT:g} s:\n{self.process.log_tail()}")

    def wait_until_it_lists(self, brokers: int) -> None:
        """Wait for the other brokers. A client fails its requests to one that a node omits."""

        def count_brokers() -> int:
            # Only a new client is sure to ask this node.
            admin = AdminClient({"bootstrap.servers": self.address, "log_level": 0})
            return len(admin.list_topics(timeout=_TIMEOUT).brokers)

        eventually(lambda: count_brokers() == brokers, _TIMEOUT)

    def _is_in_sync(self, metadata: ClusterMetadata) -> bool:
        return self.id in metadata.brokers and all(
            self.id in partition.isrs
            for topic in metadata.topics.values()
            for partition in topic.partitions.values()
            if self.id in partition.replicas
        )


class KraftCluster:
    """Nodes that all replicate every topic. A majority of them must acknowledge a write.

    The first `controllers` nodes, by default all, are also controllers.

    Attributes:
        nodes: The nodes, indexed by their id.
        address: The bootstrap servers.
    """

    def __init__(
        self,
        size: int = 1,
        properties: Mapping[str, object] | None = None,
        *,
        cluster_id: str = _CLUSTER_ID,
        version: str = VERSION,
        controllers: int | None = None,
    ) -> None:
        self._cluster_id = cluster_id
        self.nodes = [
            KraftNode(node_id, version, is_controller=node_id < (controllers or size))
            for node_id in range(size)
        ]
        self.address = ",".join(node.address for node in self.nodes)
        voters = ",".join(
            f"{node.id}@{node.controller_address}" for node in self.nodes[:controllers]
        )
        majority = size // 2 + 1
        self._properties = {
            **_PROPERTIES,
            "controller.quorum.voters": voters,
            "offsets.topic.replication.factor": size,
            "transaction.state.log.replication.factor": size,
            "transaction.state.log.min.isr": majority,
            "min.insync.replicas": majority,
            **(properties or {}),
        }
        self._running = ExitStack()

    def configure(self, name: str, value: object) -> None:
        """Set a property, such as one that depends on the nodes' addresses, before they start."""
        self._properties[name] = value

    def start(self, folder: Path) -> None:
        """Start all nodes without any data."""
        for node in self.nodes:
            node.format(folder / str(node.id), self._properties, self._cluster_id)
            node.process.start()
            self._running.callback(node.kill)
        for node in self.nodes:
            node.wait_until_ready()
            node.wait_until_it_lists(len(self.nodes))

    def kill(self) -> None:
        """Crash all nodes."""
        self._running.close()

    @contextmanager
    def pause(self) -> Iterator[None]:
        """Suspend all nodes."""
        with ExitStack() as stack:
            for node in self.nodes:
                stack.enter_context(node.process.pause())
            yield
