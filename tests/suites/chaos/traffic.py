"""A continuous flow of messages into a topic, and a watch on how far they have been processed."""

from __future__ import annotations

import math
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

from confluent_kafka import KafkaError, Message, Producer
from pymongo.errors import PyMongoError

PARTITIONS = 6
_LOW_BACKLOG = 3  # messages in a partition
# All durations are in seconds.
_TICK = 0.1
_SPREAD = 5.0  # about two thirds of a quota are produced within this time
_FLUSH_TIMEOUT = 60.0

ValueAt = Callable[[int, int], str]


def offset_as_text(_partition: int, offset: int) -> str:
    return str(offset)


class Traffic:
    """Produces to all partitions in turn, quickly up to `quota` and slowly beyond it.

    The flow never dries up, however long a fault lasts. A message's key is its partition.

    Args:
        address: The bootstrap servers.
        topic: An empty topic.
        partitions: The topic's number of partitions.
        progress: Returns the number of processed messages of each partition.
        value_at: Returns the value of the message at a partition and offset.

    Attributes:
        quota: The total number of messages to aim for.
        produced: The number of messages that Kafka has acknowledged, by partition.
        processed: The latest result of `progress`.
        longest_pause: The most seconds for which a partition had a backlog but did not advance.
            The caller may reset it.
    """

    def __init__(
        self,
        address: str,
        topic: str,
        partitions: int,
        progress: Callable[[], Counter[int]],
        value_at: ValueAt = offset_as_text,
    ) -> None:
        self.quota = 0
        self.produced = Counter(dict.fromkeys(range(partitions), 0))
        self.processed = Counter[int]()
        self.longest_pause = 0.0
        self._topic = topic
        self._partitions = partitions
        self._progress = progress
        self._value_at = value_at
        self._sent = 0
        self._is_held = False
        self._outage_end = -math.inf
        self._advanced_at = dict.fromkeys(range(partitions), time.monotonic())
        self._producer = Producer(
            {"bootstrap.servers": address, "enable.idempotence": True, "log_level": 0}
        )

    @contextmanager
    def flowing(self) -> Iterator[None]:
        """Produce in the background, within `watched`. On exit, produce the rest of the quota."""
        with _repeating(self._produce_some):
            yield
        self._produce(self.quota - self._sent)
        self._producer.flush(_FLUSH_TIMEOUT)
        assert self.produced.total() == self._sent, "Kafka has not acknowledged all messages"

    @contextmanager
    def watched(self) -> Iterator[None]:
        """Update `processed` and `longest_pause` in the background."""
        with _repeating(self._sample):
            yield

    @contextmanager
    def outage(self) -> Iterator[None]:
        """Count no pause while a server without a replica is down, or a replica set lags."""
        self._outage_end = math.inf
        yield
        self._outage_end = time.monotonic()

    @contextmanager
    def held(self) -> Iterator[None]:
        """Produce nothing, so that the service can become idle."""
        self._is_held = True
        try:
            yield
        finally:
            self._is_held = False

    def sent(self) -> Counter[int]:
        """Return the number of messages by partition, including those not yet acknowledged."""
        return Counter(number % self._partitions for number in range(self._sent))

    def _produce_some(self) -> None:
        count = round((self.quota - self._sent) * _TICK / _SPREAD)
        # A fixed minimum rate could be more than a busy machine can process.
        if any(self.produced[each] - self.processed[each] < _LOW_BACKLOG for each in self.produced):
            count = max(count, self._partitions)
        self._produce(0 if self._is_held else count)
        self._producer.poll(0)

    def _produce(self, count: int) -> None:
        for _ in range(count):
            offset, partition = divmod(self._sent, self._partitions)
            value = self._value_at(partition, offset)
            self._producer.produce(self._topic, value, str(partition), partition, self._on_delivery)
            self._sent += 1

    def _on_delivery(self, error: KafkaError | None, message: Message) -> None:
        assert error is None, error
        self.produced[message.partition()] += 1

    def _sample(self) -> None:
        before = self.processed
        with suppress(PyMongoError):
            self.processed = self._progress()
        now = time.monotonic()
        for partition, advanced_at in self._advanced_at.items():
            pause = now - max(advanced_at, self._outage_end)
            self.longest_pause = max(self.longest_pause, pause)
            count = self.processed[partition]
            if count > before[partition] or count >= self.produced[partition]:
                self._advanced_at[partition] = now


@contextmanager
def _repeating(action: Callable[[], None]) -> Iterator[None]:
    """Call a function at every tick in the background, and raise its error on exit."""
    stopped = threading.Event()

    def repeat() -> None:
        while not stopped.wait(_TICK):
            action()

    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield
        finally:
            stopped.set()
            repeating.result()
