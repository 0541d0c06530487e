"""One interface for the consumers of three libraries. Each method is a step."""
# ruff: noqa: PLC0415 - a library is imported once its consumer is at hand

from __future__ import annotations

import logging
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from saferetry._base.objects import module_name_of
from saferetry._base.steps import Steps, run, run_async
from saferetry._compat.errors import UsageError, require
from saferetry._compat.kafka.messages import Message, Partition
from saferetry._compat.kafka.partitions import as_pairs

OnRebalance = Callable[[list[Partition]], Steps[None]]

_SHORTEST_POLL_MS = 20
_AUTO_COMMIT = "this consumer would commit unfinished messages: set enable_auto_commit=False"

_log = logging.getLogger("saferetry")


class Consumer(ABC):
    """The application's consumer. The defaults fit kafka-python and aiokafka."""

    def __init__(self, consumer: Any, library: Any) -> None:
        self._consumer = consumer
        self._library = library
        self._polling_thread = threading.current_thread()

    @abstractmethod
    def subscribe(self, topics: list[str], revoked: OnRebalance, lost: OnRebalance) -> Any:
        """Join the group."""

    @abstractmethod
    def poll(self, seconds: float) -> Any:
        """Return one `Message`, or None."""

    @abstractmethod
    def commit(self, offsets: Mapping[Partition, int]) -> Any:
        """Commit offsets, and wait for the reply."""

    def close(self) -> Any:
        """Leave the group."""
        return self._consumer.close()

    def hold(self, message: Message) -> None:
        """Pause a partition, so that it continues with this message."""
        partition = self._library.TopicPartition(*message.source)
        if partition in self._consumer.assignment():
            self._consumer.pause(partition)
            self._consumer.seek(partition, message.offset)

    def resume(self, partition: Partition) -> None:
        """Undo `hold`."""
        native = self._library.TopicPartition(*partition)
        if native in self._consumer.assignment():
            self._consumer.resume(native)

    def rewind_if_skipped(self, offset: int, message: Message) -> bool:  # noqa: ARG002
        """Go back, and return True, if `message` has come in place of an abandoned offset."""
        return False  # after a rebalance, the library itself returns to the committed offset

    @property
    def max_poll_interval_ms(self) -> int | None:
        """The consumer's own setting, if its library tells."""
        return None

    def _listener(self, revoked: Callable[..., Any], lost: Callable[..., Any]) -> object:
        methods = {
            "on_partitions_assigned": lambda _listener, _partitions: None,
            "on_partitions_revoked": revoked,
            "on_partitions_lost": lost,
        }
        return type("Listener", (self._library.ConsumerRebalanceListener,), methods)()


class _Confluent(Consumer):
    def subscribe(self, topics: list[str], revoked: OnRebalance, lost: OnRebalance) -> None:
        self._consumer.subscribe(topics, on_revoke=_callback(revoked), on_lost=_callback(lost))

    def poll(self, seconds: float) -> Message | None:
        raw = self._consumer.poll(seconds)
        if raw is None:
            return None
        error = raw.error()
        if error is None:
            return Message.of(raw)
        if error.fatal():
            raise self._library.KafkaException(error)
        if error.code() != self._library.KafkaError._PARTITION_EOF:
            _log.warning("the consumer reports %s", error.name())
        return None

    def commit(self, offsets: Mapping[Partition, int]) -> None:
        native = [self._library.TopicPartition(*each, offsets[each]) for each in offsets]
        for reply in self._consumer.commit(offsets=native, asynchronous=False) or ():
            if reply.error is not None:
                raise self._library.KafkaException(reply.error)

    def hold(self, message: Message) -> None:
        position = self._library.TopicPartition(*message.source, message.offset)
        self._consumer.pause([position])
        self._consumer.seek(position)

    def resume(self, partition: Partition) -> None:
        self._consumer.resume([self._library.TopicPartition(*partition)])


class _KafkaPython(Consumer):
    def subscribe(self, topics: list[str], revoked: OnRebalance, lost: OnRebalance) -> None:
        listener = self._listener(_callback(revoked), _callback(lost))
        self._consumer.subscribe(topics, listener=listener)

    def poll(self, seconds: float) -> Message | None:
        # Given no time, 2.1.0 returns before it has served the group or noted that it was polled.
        timeout_ms = max(round(seconds * 1000), _SHORTEST_POLL_MS)
        return _only(self._consumer.poll(timeout_ms=timeout_ms, max_records=1))

    def commit(self, offsets: Mapping[Partition, int]) -> None:
        library = self._library
        # From version 3 on, rebalance callbacks run in the I/O thread, which cannot wait.
        can_wait = threading.current_thread() is self._polling_thread
        commit = self._consumer.commit if can_wait else self._consumer.commit_async
        commit(
            {
                library.TopicPartition(*partition): library.OffsetAndMetadata(offset, "", -1)
                for partition, offset in offsets.items()
            }
        )

    def rewind_if_skipped(self, offset: int, message: Message) -> bool:
        # A partition that comes back in a rebalance keeps its position.
        partition = self._library.TopicPartition(*message.source)
        first_undone = max(offset, self._consumer.committed(partition) or 0)
        if message.offset <= first_undone:
            return False
        if partition in self._consumer.assignment():
            self._consumer.seek(partition, first_undone)
        return True

    @property
    def max_poll_interval_ms(self) -> int:
        return int(self._consumer.config["max_poll_interval_ms"])


class _AioKafka(Consumer):
    def subscribe(self, topics: list[str], revoked: OnRebalance, lost: OnRebalance) -> Any:
        async def on_revoked(_listener: object, partitions: Iterable[object]) -> None:
            # aiokafka reports a loss as a revocation, after it has reset its generation.
            coordinator = getattr(self._consumer, "_coordinator", None)
            is_lost = getattr(coordinator, "generation", 0) < 0
            await run_async((lost if is_lost else revoked)(as_pairs(partitions)))

        self._consumer.subscribe(topics, listener=self._listener(on_revoked, on_revoked))
        return self._consumer.start()

    async def poll(self, seconds: float) -> Message | None:
        return _only(await self._consumer.getmany(timeout_ms=round(seconds * 1000), max_records=1))

    def commit(self, offsets: Mapping[Partition, int]) -> Any:
        native = {self._library.TopicPartition(*each): offsets[each] for each in offsets}
        return self._consumer.commit(native)

    def close(self) -> Any:
        return self._consumer.stop()


def _callback(on_rebalance: OnRebalance) -> Callable[[object, Iterable[object]], None]:
    return lambda _caller, partitions: run(on_rebalance(as_pairs(partitions)))


def _only(batches: Mapping[object, list[object]]) -> Message | None:
    return next((Message.of(raw) for batch in batches.values() for raw in batch), None)


def adapt(consumer: Any, *, is_async: bool) -> Consumer:
    """Return the adapter for a consumer that does not commit by itself."""
    packages = {module_name_of(base).partition(".")[0] for base in type(consumer).__mro__}
    if is_async and "aiokafka" in packages:
        import aiokafka

        require(not getattr(consumer, "_enable_auto_commit", False), _AUTO_COMMIT)
        return _AioKafka(consumer, aiokafka)
    if not is_async and packages & {"confluent_kafka", "cimpl"}:
        import confluent_kafka

        return _Confluent(consumer, confluent_kafka)
    if not is_async and "kafka" in packages:
        import kafka

        require(not consumer.config["enable_auto_commit"], _AUTO_COMMIT)
        return _KafkaPython(consumer, kafka)
    raise UsageError(
        "run takes a consumer of confluent-kafka or kafka-python, and arun one of aiokafka, not "
        f"this {type(consumer).__name__}"
    )
