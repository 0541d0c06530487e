"""A run on Apache Kafka, as a new consumer group on a topic with several partitions."""

from __future__ import annotations

import json

from confluent_kafka import Producer, TopicPartition
from confluent_kafka.admin import OffsetSpec

from tests.suites.chaos.harness import Damage
from tests.suites.frameworks.proof import ROUND, TIMEOUT, Run, Site
from tests.support.broker import Broker
from tests.support.kafka_log import KafkaLog
from tests.worker.consumer.recipe_proof import GroupObserver

PARTITIONS = 4
ROLLED_BACK = "rolled back"
# By default, Kafka waits up to 45 seconds for a member that has died.
SESSION = {"session.timeout.ms": 6_000, "heartbeat.interval.ms": 500}


class KafkaRun(Run):
    def __init__(self, program: str, site: Site, kafka: Broker) -> None:
        super().__init__(program, site)
        self.kafka = kafka
        self.partitions = list(range(PARTITIONS))  # those that get the next messages
        self._unused_offsets = 0
        kafka.create_topic(self.name, PARTITIONS)
        self._group = GroupObserver(kafka, self.name, PARTITIONS)
        self._stack.callback(self._group.close)
        self.wait_for("the group's coordinator", self._group.has_coordinator)

    def meet_all_faults(self) -> Damage:
        self.roll_back_a_message()
        return super().meet_all_faults()

    def roll_back_a_message(self) -> None:
        """Write a message in a Kafka transaction, and abort that."""
        settings = {"bootstrap.servers": self.kafka.address, "transactional.id": self.name}
        producer = Producer({**settings, "log_level": 0})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        producer.produce(self.name, self._encode(ROLLED_BACK), partition=0)
        assert not producer.flush(TIMEOUT)
        producer.abort_transaction(TIMEOUT)
        self._unused_offsets += 2  # the message and the transaction's marker
        self.wait_for("the marker", lambda: self.length_of(self.name) == self._end())

    def meet_a_damaged_batch(self) -> set[str]:
        """Start at three batches whose second is damaged, and return the items that are stored.

        The consumer must fail twice, so that its restart has not passed the batch either.
        """
        log = KafkaLog(self.kafka, self.name)
        for item in ("before", "damaged", "after"):
            log.append_batch([self._encode(item).decode()] * ROUND)
        log.flip_bit(1)
        self.fleet.start()
        self.wait_for("two failures", lambda: len(self.exits) > 1)
        assert all("failed CRC32C check" in self.log(member) for member in self.exits)
        assert self._group.committed() <= ROUND
        return set(self.stored())

    def length_of(self, topic: str) -> int:
        """Return the sum of a topic's end offsets, including any open or aborted transaction."""
        ends = {TopicPartition(topic, each): OffsetSpec.latest() for each in range(PARTITIONS)}
        answers = self.kafka.admin.list_offsets(ends).values()
        # A partition that has just been created has no leader yet.
        return sum(answer.result().offset for answer in answers if not answer.exception())

    def payload(self, item: str) -> object:
        return {"item": item}

    def send(self, items: list[str]) -> None:
        values = [self._encode(item) for item in items]
        for index, partition in enumerate(self.partitions):
            share = values[index :: len(self.partitions)]
            self.kafka.produce_many(self.name, share, partition=partition)

    def unacknowledged(self) -> int:
        return self._end() - self._group.committed()

    def consumers(self) -> int:
        _state, members = self._group.describe()
        return len(members)

    def _encode(self, item: str) -> bytes:
        return json.dumps(self.payload(item)).encode()

    def _end(self) -> int:
        return self.produced + self._unused_offsets
