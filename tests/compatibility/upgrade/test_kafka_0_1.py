"""The consumer loops, dead letters and FastStream middleware of release 0.1."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest
from aiokafka import AIOKafkaConsumer
from confluent_kafka import Consumer, Producer, TopicPartition
from faststream import AckPolicy
from faststream.kafka import KafkaBroker

import saferetry.kafka
from saferetry._compat.kafka.messages import Message
from saferetry.errors import ConfigurationError
from tests.compatibility.upgrade import releases
from tests.support import eventually
from tests.support.service import async_only
from tests.support.shop import consumer_settings

pytestmark = [
    releases.uses_deprecated_api,
    pytest.mark.apache_kafka,
    pytest.mark.filterwarnings("ignore:(read|open)_text is deprecated"),
]
every_library = pytest.mark.parametrize("library", ["confluent-kafka", "kafka-python", "aiokafka"])


def consume(library, shop, handle, config=(), **options):
    settings = {"group_id": shop.name, "enable_auto_commit": False, "auto_offset_reset": "earliest"}
    settings["bootstrap_servers"] = shop.kafka.address
    settings["session_timeout_ms"] = 30_000
    settings.update(config)
    options.update(topics=shop.name, group=shop.name)

    async def consume_async():
        consumer = AIOKafkaConsumer(**settings)
        await saferetry.kafka.arun(consumer, lambda raw: asyncio.to_thread(handle, raw), **options)

    if library == "aiokafka":
        asyncio.run(consume_async())
    elif library == "kafka-python":
        from kafka import KafkaConsumer  # noqa: PLC0415 - its import warns

        class InformedConsumer(KafkaConsumer):
            """If its join outruns the metadata, kafka-python 3.0 can stay without partitions."""

            def subscribe(self, *args, **kwargs):
                super().subscribe(*args, **kwargs)
                self.topics()

        saferetry.kafka.run(InformedConsumer(**settings), handle, **options)
    else:
        dotted = {name.replace("_", "."): value for name, value in settings.items()}
        saferetry.kafka.run(Consumer(dotted), handle, **options)


def committed(shop):
    with Consumer(consumer_settings(shop.kafka, {"group.id": shop.name})) as consumer:
        return consumer.committed([TopicPartition(shop.name, 0)], timeout=30)[0].offset


@every_library
def test_a_message_is_put_off_only_until_it_has_written(library, shop):
    seen = []

    def handle(raw):
        value = Message.of(raw).value.decode()
        seen.append(value)
        if seen == ["a", "b"]:
            raise TimeoutError
        shop.db.effects.insert_one({"value": value})
        if value == "c":
            raise TimeoutError

    shop.produce("abcd")
    with pytest.raises(TimeoutError):
        consume(library, shop, handle, put_off_on=TimeoutError)
    assert (seen, shop.effects, committed(shop)) == (list("abbc"), list("abc"), 2)


@every_library
def test_polls_during_a_slow_handler_lose_no_message(library, shop, monkeypatch):
    from saferetry._compat.kafka import loop  # noqa: PLC0415 - its import patches PyMongo

    held = threading.Event()
    stop = threading.Event()
    hold = loop.Loop._hold
    monkeypatch.setattr(loop.Loop, "_hold", lambda *args: (hold(*args), held.set()))
    seen = []

    def handle(raw):
        assert held.wait(60)
        seen.append(Message.of(raw).offset)
        if seen[-1] == 2:
            stop.set()

    shop.produce("abc")
    consume(library, shop, handle, stop=stop)
    assert (seen, committed(shop)) == ([0, 1, 2], 3)


def test_no_poll_of_kafka_python_is_too_short_to_count(shop, monkeypatch):
    """Its oldest supported release ignores a poll without time, so a slow handler gets evicted."""
    from kafka import KafkaConsumer  # noqa: PLC0415 - its import warns

    stop = threading.Event()
    timeouts = []
    poll = KafkaConsumer.poll

    def note_timeout(consumer, timeout_ms, **options):
        timeouts.append(timeout_ms)
        return poll(consumer, timeout_ms, **options)

    def handle(raw):
        earlier_polls = len(timeouts)
        eventually(lambda: len(timeouts) > earlier_polls, 60)
        stop.set()

    monkeypatch.setattr(KafkaConsumer, "poll", note_timeout)
    shop.produce("a")
    consume("kafka-python", shop, handle, stop=stop)
    assert min(timeouts) > 0


@every_library
def test_a_rebalance_commits_what_is_done(library, open_shop):
    shop = open_shop(partitions=2)
    stop = threading.Event()
    first = []
    second = []

    def produce_and_wait():
        for partition in range(2):
            shop.produce("a", partition)
        eventually(lambda: len(first + second) >= shop.produced.total(), 60)

    with ThreadPoolExecutor() as pool:
        options = {"stop": stop, "commit_seconds": 600}
        try:
            pool.submit(consume, library, shop, first.append, **options)
            produce_and_wait()
            pool.submit(consume, library, shop, second.append, **options)
            eventually(lambda: produce_and_wait() or second, 60)
        finally:
            stop.set()
    positions = [(each.partition, each.offset) for each in map(Message.of, first + second)]
    assert len(set(positions)) == len(positions) == shop.produced.total()


@every_library
def test_a_message_that_a_rebalance_abandons_is_handled_again(library, open_shop):
    shop = open_shop(partitions=2)
    stop = threading.Event()
    other_has_joined = threading.Event()
    finished = []
    records = []

    def handle(raw):
        records.append(saferetry.current_record())
        if len(records) == 1:
            assert other_has_joined.wait(90)
        else:
            finished.append(Message.of(raw).offset)

    with ThreadPoolExecutor() as pool:

        def join(member):
            # The range assignor leaves partition 0 with the member whose ID comes first.
            config = {"client_id": member, "heartbeat_interval_ms": 200}
            budget = saferetry.kafka.PollBudget(1_000, 1)
            return pool.submit(consume, library, shop, handle, config, stop=stop, budget=budget)

        try:
            shop.produce("abc")
            runs = [join("a")]
            eventually(lambda: records, 60)
            runs.append(join("b"))
            eventually(lambda: records[0].is_abandoned, 60)
            other_has_joined.set()
            eventually(lambda: 2 in finished, 60)
        finally:
            other_has_joined.set()
            stop.set()
    assert [run.result() for run in runs] == [None, None]
    assert finished == [0, 1, 2]


@every_library
def test_a_stop_keeps_committing_while_the_last_message_finishes(library, shop):
    stop = threading.Event()

    def handle(raw):
        if Message.of(raw).offset == 1:
            stop.set()
            eventually(lambda: committed(shop) == 1, 30)

    shop.produce("abc")
    consume(library, shop, handle, stop=stop, commit_seconds=3)
    assert committed(shop) == 2


def test_the_default_budget_follows_the_consumers_poll_interval(shop):
    stop = threading.Event()
    seconds = []

    def handle(raw):
        seconds.append(saferetry.current_record().remaining())
        stop.set()

    shop.produce("a")
    consume("kafka-python", shop, handle, {"max_poll_interval_ms": 40_000}, stop=stop)
    assert 0 < seconds[0] <= 36


async def test_a_message_whose_handler_returns_an_awaitable_is_not_done():
    batches = [["a"]]
    deleted = []
    stop = threading.Event()
    unfinished = asyncio.get_running_loop().create_future()
    with pytest.raises(ConfigurationError, match="returned a Future"):
        saferetry.kafka.run_source(
            lambda: batches.pop() if batches else stop.set(),
            lambda message: unfinished,
            delete=deleted.append,
            visibility_timeout=60,
            stop=stop,
        )
    assert deleted == []


@async_only
async def test_faststream_commits_messages_and_produces_dead_letters(service, shop):
    producer = Producer({"bootstrap.servers": shop.kafka.address})
    middleware = saferetry.kafka.faststream_middleware(
        shop.name,
        guarantee="transaction",
        client=service.client,
        fatal=ValueError,
        recoverer=saferetry.kafka.dead_letter(producer, shop.dead),
    )
    broker = KafkaBroker(shop.kafka.address, middlewares=[middleware], logger=None)

    @broker.subscriber(
        shop.name,
        group_id=shop.name,
        ack_policy=AckPolicy.NACK_ON_ERROR,
        auto_offset_reset="earliest",
    )
    async def on_order(body: str):
        await service.insert(body)
        if body == "bad":
            raise ValueError

    shop.produce(["bad", "good"])
    async with broker:
        await broker.start()
        assert await asyncio.to_thread(eventually, service.stored, 60) == ["good"]
    (letter,) = shop.dead_letters(1, timeout=60)
    assert (letter.value(), dict(letter.headers())["saferetry-reason"]) == (b"bad", b"fatal")
