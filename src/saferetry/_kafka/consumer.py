"""The consumer: one thread polls, so that no wait ever costs the membership; workers do one partition's messages at a time."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import signal
import threading
import time
from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

import tenacity
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer, TopicPartition
from pymongo.errors import PyMongoError

from saferetry import _driver
from saferetry._kafka.assignment import (
    ANSWER,
    NO_WARNINGS,
    describe,
    is_silent,
    look_up,
    mark,
    start_of,
)
from saferetry._kafka.batch import Topic
from saferetry._kafka.dead_letters import send
from saferetry._kafka.offsets import MovedError, Row, collection_of
from saferetry._kafka.partition import Partition
from saferetry._steps import Steps, play, play_async
from saferetry.errors import ConfigurationError, SafeRetryError
from saferetry.records.entries import Entries
from saferetry.records.troubles import is_passing

_AT_ONCE = 500  # messages of one poll
_POLL = 0.05  # seconds
_TELL_KAFKA = 1.0  # seconds between two commits of offsets
_LAST_GROUP = 5.0  # seconds for the messages at work at a revocation
# The last one: the process was stopped for long; Kafka gives it partitions again.
_PASSING = (KafkaError._PARTITION_EOF, KafkaError._TRANSPORT, KafkaError._MAX_POLL_EXCEEDED)
_LATEST = ("latest", "largest", "end")
_OURS = {  # where a partition begins and what is done is decided here
    "auto.offset.reset": "error",
    "enable.auto.commit": False,
    "enable.auto.offset.store": False,
    "partition.assignment.strategy": "cooperative-sticky",
}
_log = logging.getLogger("saferetry")


class Runner:
    """Consumes the topics of one app until it is stopped. For its arguments see `App.run`."""

    def __init__(
        self,
        app: str,
        client: Any,
        entries: Entries,
        topics: list[Topic],
        kafka: str | Mapping[str, Any],
        workers: int,
    ) -> None:
        self._kafka = {"bootstrap.servers": kafka} if isinstance(kafka, str) else {**kafka}
        if self._kafka.setdefault("group.id", app) != app:
            group = self._kafka["group.id"]
            raise ConfigurationError(
                f"the app's name is its consumer group: leave out group.id, or name the app {group!r}"
            )
        self._from_end = self._kafka.get("auto.offset.reset") in _LATEST
        self._longest = int(self._kafka.get("max.poll.interval.ms", 300_000)) / 1000
        self._app, self._client, self._entries, self._workers = app, client, entries, workers
        self._play = _player(client)
        self._topics = {topic.name: topic for topic in topics}
        self._progress = collection_of(client, entries.database)
        self._partitions: dict[TopicPartition, Partition] = {}
        self._news, self._stop = threading.Event(), threading.Event()
        self._error: BaseException | None = None
        is_stopped = tenacity.stop_when_event_set(self._stop)
        self._when_it_passes = tenacity.Retrying(
            retry=tenacity.retry_if_exception(_may_pass),
            wait=tenacity.wait_random_exponential(max=1.0),
            stop=is_stopped,
            sleep=tenacity.sleep_using_event(self._stop),
            reraise=True,
        )
        not_for_ever = tenacity.stop_after_delay(client._saferetry.record_ms / 1000)
        self._at_the_start = self._when_it_passes.copy(stop=is_stopped | not_for_ever)

    def stop(self) -> None:
        """Let `run` return soon. Thread-safe."""
        self._stop.set()

    def health(self) -> list[dict[str, Any]]:
        """Say how each partition is: see `App.health`."""
        return [partition.health() for partition in tuple(self._partitions.values())]

    def run(self) -> None:
        """Consume until `stop`, SIGTERM or SIGINT.

        Raises:
            SafeRetryError: it cannot go on; the message says at which message, and what to do.
        """
        with contextlib.ExitStack() as stack:
            if threading.current_thread() is threading.main_thread():
                for each in (signal.SIGTERM, signal.SIGINT):
                    stack.callback(signal.signal, each, signal.signal(each, lambda *_: self.stop()))
            dead_letters = [
                topic.dead_letters for topic in self._topics.values() if topic.dead_letters
            ]
            describe(self._kafka, list({*self._topics, *dead_letters}))
            self._consumer = Consumer(self._kafka | _OURS)
            without_end = {"message.timeout.ms": 0}
            producer: Any = (
                Producer(NO_WARNINGS | self._kafka | without_end) if dead_letters else None
            )
            self._bury = partial(send, producer, self._app)
            self._at_the_start(lambda: self._play(self._entries.prepare()))
            for topic in self._topics.values():
                topic.row = Row(self._progress, self._app, topic.name)
            self._consumer.subscribe(
                list(self._topics),
                on_assign=self._assign,
                on_revoke=self._revoke,
                on_lost=self._revoke,
            )
            _log.info("%s waits for partitions of %s", self._app, ", ".join(self._topics))
            for number in range(self._workers):
                threading.Thread(
                    target=self._work, name=f"{self._app}-{number}", daemon=True
                ).start()
            try:
                self._poll()
            except BaseException as exc:  # noqa: BLE001 - raised below
                if not (self._stop.is_set() and _may_pass(exc)):
                    self._error = exc
            self._stop.set()
            self._revoke(self._consumer, list(self._partitions))
            closing = threading.Thread(
                target=self._consumer.close, daemon=True
            )  # a silent broker would hold it up for minutes
            closing.start()
            closing.join(_LAST_GROUP)
        if self._error is not None:
            raise self._error

    def _work(self) -> None:
        """Let each partition in turn do some messages."""
        while not self._stop.is_set():
            self._news.clear()
            has_worked = False
            for partition in tuple(self._partitions.values()):
                if (
                    not self._stop.is_set()
                    and partition.has_work
                    and partition.turn.acquire(blocking=False)
                ):
                    try:
                        partition.work()
                    except BaseException as exc:  # noqa: BLE001 - SystemExit too ends `run`, not a thread of it
                        self._error = exc
                        self._stop.set()
                    partition.turn.release()
                    has_worked = True
            if not has_worked:
                self._news.wait(_POLL)

    # The polling thread.

    def _poll(self) -> None:
        looked = told = awake = time.monotonic()
        while not self._stop.is_set():
            first = self._consumer.poll(_POLL)
            for message in [] if first is None else [first, *self._consumer.consume(_AT_ONCE, 0)]:
                if message.error() is not None:
                    self._after_error(message)
                elif partition := self._partitions.get(_place_of(message)):
                    partition.add(message)
                    self._news.set()
            now = time.monotonic()
            awake = (
                now if now - looked > 1.0 else awake
            )  # a process that was stopped, a suspended machine
            looked = now
            for place, partition in self._partitions.items():
                self._look_after(place, partition, now - awake)
            if now - told > _TELL_KAFKA:
                told = now
                self._tell_kafka(self._partitions)

    def _look_after(self, place: TopicPartition, partition: Partition, awake: float) -> None:
        """See that a partition gets on, and poll no more of it than it can do; `awake`: since so many seconds."""
        if min(partition.health()["at_work"] or 0.0, awake) > self._longest:
            raise SafeRetryError(
                f"{partition.topic.handler.name} has been at {partition.progress} {partition.messages[0].offset()} for more "
                f"than max.poll.interval.ms ({self._longest:g} s): stopped, as what hangs must not keep its partition"
            )
        if partition.back_to is not None:
            self._go_to(place, partition.back_to)
            partition.go_back()
        elif partition.is_paused != (partition.fill > (0.5 if partition.is_paused else 1)):
            partition.is_paused = not partition.is_paused
            (self._consumer.pause if partition.is_paused else self._consumer.resume)([place])

    def _go_to(self, place: TopicPartition, offset: int) -> None:
        """Read on elsewhere. After a gap librdkafka refuses to seek, so the partition is assigned anew."""
        self._consumer.incremental_unassign([place])
        _begin(self._consumer, [TopicPartition(place.topic, place.partition, offset)])
        self._partitions[place].is_paused = False

    def _tell_kafka(self, partitions: Mapping[TopicPartition, Partition]) -> None:
        """Commit offsets, never beyond what is committed in MongoDB; ask how long the logs are."""
        news = []
        for place, partition in partitions.items():
            _, partition.end = self._consumer.get_watermark_offsets(place, cached=True)
            offset = partition.progress.next
            if offset is not None and offset != partition.told:
                partition.told = offset
                news.append(
                    TopicPartition(
                        place.topic, place.partition, offset, metadata=mark(partition.progress)
                    )
                )
        if news:
            self._consumer.commit(offsets=news)  # `close` sends what is left

    def _after_error(self, message: Any) -> None:
        error = message.error()
        if error.code() == KafkaError._AUTO_OFFSET_RESET:
            self._after_gap(message)
        elif error.code() == KafkaError.INCONSISTENT_GROUP_PROTOCOL:
            raise ConfigurationError(
                f"other consumers are in the group {self._app!r}, with another partition.assignment.strategy: stop them first"
            )
        elif not error.retriable() and error.code() not in _PASSING:
            raise SafeRetryError(
                f"Kafka refuses to go on with {message.topic()!r}: {error.name()}"
            ) from KafkaException(error)

    def _after_gap(self, message: Any) -> None:
        """Go on at the oldest message, as the log does not have the next one."""
        place, at = _place_of(message), message.offset()
        oldest, end = self._consumer.get_watermark_offsets(place, timeout=ANSWER)
        progress = self._partitions[place].progress
        if at > end:
            raise SafeRetryError(
                f"{progress} ends at {end}, but messages up to {at} are done: another cluster, or a log that lost some. "
                f"`saferetry replay {self._app} {place.topic}` sets where to go on"
            )
        _log.warning("%s: %s messages were deleted before they were done", progress, oldest - at)
        self._go_to(place, oldest)

    def _assign(self, _: Consumer, assigned: list[TopicPartition]) -> None:
        if assigned:
            _begin(self._consumer, self._when_it_passes(self._find_starts, assigned))

    def _find_starts(self, assigned: list[TopicPartition]) -> list[TopicPartition]:
        places = []
        for progress, place in look_up(
            self._consumer, assigned, self._kafka, self._app, self._progress, self._play
        ):
            start = start_of(self._consumer, progress, place, self._play, from_end=self._from_end)
            places.append(TopicPartition(place.topic, place.partition, start))
            self._partitions[place] = Partition(
                self._topics[place.topic], progress, self._client, self._play, self._bury
            )
        return places

    def _revoke(self, _: Consumer, revoked: list[TopicPartition]) -> None:
        """Commit what is done, and leave the rest to whoever is next."""
        leaving = {
            place: self._partitions.pop(place) for place in revoked if place in self._partitions
        }
        for partition in leaving.values():
            partition.revoke()
        deadline = time.monotonic() + _LAST_GROUP
        for partition in leaving.values():
            if partition.turn.acquire(timeout=max(0.0, deadline - time.monotonic())):
                with contextlib.suppress(MovedError, PyMongoError):
                    partition.settle()
        with contextlib.suppress(KafkaException):  # a member that was dismissed is refused
            self._tell_kafka(leaving)


def _begin(consumer: Consumer, places: list[TopicPartition]) -> None:
    """Begin at these offsets. A partition that was paused when it was given back would stay so, without a word."""
    consumer.incremental_assign(places)
    consumer.resume(places)


def _may_pass(exc: BaseException) -> bool:
    return is_passing(exc) or is_silent(exc) or isinstance(exc, MovedError)


def _place_of(message: Any) -> TopicPartition:
    return TopicPartition(message.topic(), message.partition())


def _player(client: Any) -> Callable[[Steps[Any]], Any]:
    """Return what makes steps where the client lives: in this thread, or in its event loop, else in one of ours."""
    if not _driver.is_async(client):
        return play
    loop = _driver.loop_of(client)
    if loop is None:  # it stays, as the client belongs to it from now on
        loop = asyncio.new_event_loop()
        threading.Thread(target=loop.run_forever, name="saferetry-loop", daemon=True).start()
    return lambda steps: asyncio.run_coroutine_threadsafe(play_async(steps), loop).result()
