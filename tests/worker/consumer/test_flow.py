"""A backlog is downloaded about once, within bounded memory, and every partition gets its turn."""

import json
from itertools import cycle
from types import SimpleNamespace

import pytest
from confluent_kafka import KafkaError, Message

from saferetry._worker.consumer.offsets.store import OffsetStore
from saferetry._worker.consumer.polling.consumer import GroupConsumer
from saferetry._worker.consumer.polling.fetcher import Fetcher
from saferetry._worker.consumer.polling.flow import FlowControl
from saferetry._worker.consumer.processing.buffer import MessageBuffer
from tests.support import eventually
from tests.support.group import TIMEOUT

POOL = 1_000  # messages
FETCH = 80  # messages of one partition in a response
TICK = 0.05  # seconds


class Simulation:
    """Stands in for librdkafka, the polling loop and one worker, with one fetch in each tick."""

    def __init__(self, clock, ends):
        self.downloaded = self.most_held = 0
        self.processed = [0] * len(ends)
        self.failing = set()
        self._clock = clock
        self._ends = ends
        self._positions = {}
        self._active = []
        self._flow = FlowControl(workers=1)
        self.fetchers = [self._fetcher(number) for number in range(len(ends))]
        self._turns = cycle(self.fetchers)

    def seek(self, target):
        self._positions[target.partition] = target.offset

    def resume(self, partitions):
        self._active.append(partitions[0].partition)

    def pause(self, partitions):
        self._active.remove(partitions[0].partition)

    def get_watermark_offsets(self, partition, cached):
        if partition.partition in self.failing:
            return -1, -1
        return 0, self._ends[partition.partition]

    def run(self, messages_per_tick, until, ticks=5_000):
        for _ in range(ticks):
            for fetcher in self._flow.choose_to_resume(self.fetchers):
                fetcher.start()
            self._fetch()
            self._flow.pause_full(self.fetchers)
            held = sum(len(fetcher.partition.buffer) for fetcher in self.fetchers)
            self.most_held = max(self.most_held, held)
            self._process(messages_per_tick)
            self._clock.advance(TICK)
            if until():
                return
        pytest.fail(f"stuck at {self.processed}")

    def deliver(self, *places):
        """Buffer one poll's messages, each given as its partition, offset and leader epoch."""
        for fetcher in self._flow.choose_to_resume(self.fetchers):
            fetcher.start()
        consumer = SimpleNamespace(
            _watch=SimpleNamespace(confirmed=lambda: SimpleNamespace(topics={"topic"})),
            _fetchers={fetcher.topic_partition: fetcher for fetcher in self.fetchers},
            _flow=self._flow,
        )
        messages = [
            Message(topic="topic", partition=number, offset=offset, leader_epoch=epoch, value=b"x")
            for number, offset, epoch in places
        ]
        GroupConsumer._buffer(consumer, messages)

    def _fetcher(self, number):
        partition = SimpleNamespace(
            store=OffsetStore(None, "", "app", "topic", "", number),
            buffer=MessageBuffer(),
            is_retrying=False,
            high_watermark=None,
        )
        return Fetcher(self, partition, self._flow.pool)

    def _fetch(self):
        for number in self.failing.intersection(self._active):
            self.fetchers[number].on_failed_fetch(KafkaError(KafkaError.REQUEST_TIMED_OUT))
        number = next((n for n in self._active if self._positions[n] < self._ends[n]), None)
        if number is None:
            return
        self._active.remove(number)
        self._active.append(number)
        fetcher, start = self.fetchers[number], self._positions[number]
        self._positions[number] = min(start + FETCH, self._ends[number])
        offsets = range(start, self._positions[number])
        self.downloaded += len(offsets)
        fetcher.on_messages([Message(offset=offset, value=b"x") for offset in offsets])
        self._flow.on_received(fetcher)

    def _process(self, count):
        for _ in self.fetchers:
            partition = next(self._turns).partition
            if partition.buffer and not partition.is_retrying:
                for message in partition.buffer.peek(count):
                    assert message.offset() == self.processed[partition.store.partition]
                    self.processed[partition.store.partition] += 1
                    partition.buffer.remove_first()
                return


@pytest.fixture
def simulate(driven_clock, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.processing.buffer._POOL_MESSAGES", POOL)
    monkeypatch.setattr("saferetry._worker.consumer.processing.buffer._MAX_MESSAGES", POOL // 4)
    return lambda ends: Simulation(driven_clock, ends)


@pytest.mark.parametrize("ends", [[5_000], [200] * 50], ids=["one", "many"])
def test_backlog_is_fetched_once_and_never_fills_the_pool(simulate, ends):
    simulation = simulate(ends)
    simulation.run(10, until=lambda: simulation.processed == ends)
    assert simulation.downloaded == sum(ends)
    assert simulation.most_held < POOL


def test_partitions_of_slow_handlers_all_get_messages(simulate):
    simulation = simulate([10_000] * 50)
    buffers = [fetcher.partition.buffer for fetcher in simulation.fetchers]
    simulation.run(0, until=lambda: all(buffers), ticks=300)
    assert simulation.most_held <= 2 * POOL


def test_many_failing_partitions_leave_starts_for_a_healthy_one(simulate):
    simulation = simulate([500] * 150 + [2_000])
    simulation.failing.update(range(150))
    simulation.run(10, until=lambda: simulation.processed[-1] == 2_000, ticks=220)


@pytest.mark.parametrize("number", [0, 149])
def test_each_of_many_failing_partitions_soon_finds_that_it_has_recovered(simulate, number):
    simulation = simulate([500] * 150)
    simulation.failing.update(range(150))
    simulation.run(10, until=lambda: simulation.fetchers[-1].failures.seconds > 3, ticks=200)
    simulation.failing.remove(number)
    simulation.run(10, until=lambda: simulation.processed[number], ticks=60)


def test_stalled_partitions_leave_room_for_a_backlog(simulate):
    simulation = simulate([10_000] * 30 + [500])
    for fetcher in simulation.fetchers[:-1]:
        fetcher.partition.is_retrying = True
    simulation.run(10, until=lambda: simulation.processed[-1] == 500)
    assert simulation.most_held <= 2 * POOL


def test_short_backlog_does_not_wait_for_long_ones(simulate):
    simulation = simulate([100_000] * 50 + [100])
    simulation.run(10, until=lambda: simulation.processed[-1] == 100)
    assert sum(simulation.processed) < 2 * POOL


def test_each_message_of_a_mixed_poll_keeps_its_partition_and_epoch(simulate):
    simulation = simulate([10, 10])
    simulation.deliver((0, 0, 3), (0, 1, 3), (0, 2, 4), (1, 0, 4), (0, 3, 4), (0, 5, 4))
    first, second = (fetcher.partition for fetcher in simulation.fetchers)
    assert [message.offset() for message in first.buffer.peek(10)] == [0, 1, 2, 3, 5]
    assert [first.store.epochs.epoch_at(after) for after in (1, 2, 3, 4, 6)] == [3, 3, 4, 4, 4]
    assert len(second.buffer) == 1


def test_messages_without_room_are_fetched_again(simulate):
    simulation = simulate([2 * POOL])
    simulation.deliver(*[(0, offset, 1) for offset in range(POOL + 10)])
    assert len(simulation.fetchers[0].partition.buffer) == POOL
    simulation.run(100, until=lambda: simulation.processed == [2 * POOL])
    assert simulation.downloaded == POOL


@pytest.mark.apache_kafka
def test_broker_sends_a_backlog_once(shop):
    app = shop.app()
    fetched = []

    @app.topic(shop.name, batch=True)
    def handle(_messages):
        # A handler that kept up with the polling thread would never fill the buffer.
        eventually(lambda: fetched and fetched[-1] >= 100_000)

    for _ in range(2):
        shop.produce(range(50_000))
    settings = {
        # A start may void one fetch, which by default is four fifths of this backlog.
        "max.partition.fetch.bytes": 2**18,
        "statistics.interval.ms": 100,
        "stats_cb": lambda text: fetched.append(json.loads(text)["rxmsgs"]),
    }
    with shop.running(app, **settings):
        eventually(lambda: shop.stored_offsets == shop.produced, TIMEOUT)
        reports = len(fetched)
        eventually(lambda: len(fetched) > reports + 1)
    assert 100_000 <= fetched[-1] < 150_000


@pytest.mark.parametrize(
    "content",
    [{"value": bytes(1_000)}, {"key": bytes(1_000)}, {"headers": [("trace", bytes(995))]}],
    ids=["value", "key", "headers"],
)
def test_every_part_of_a_message_counts_towards_the_memory(simulate, monkeypatch, content):
    monkeypatch.setattr("saferetry._worker.consumer.processing.buffer._POOL_BYTES", 10_000)
    simulation = simulate([100])
    simulation.deliver()
    (fetcher,) = simulation.fetchers
    fetcher.on_messages([Message(offset=offset, **content) for offset in range(100)])
    buffer = fetcher.partition.buffer
    assert (len(buffer), buffer.size, fetcher.is_fetching) == (10, 10_000, False)
    buffer.first.set_headers([])  # as a handler may
    buffer.remove_first()
    assert buffer.size == 9_000
