"""A consumer's paths, beside a plain loop that writes each message with PyMongo."""

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, closing, contextmanager
from functools import partial
from itertools import count
from queue import SimpleQueue
from types import ModuleType
from typing import Any

import pymongo
from confluent_kafka import Consumer, Message, Producer
from pymongo.database import Database

import saferetry
from benchmarks.latency.calls import DeclinedError
from benchmarks.latency.lab import Lab, Path, Samples, app_in, check, let_idle, pay
from saferetry._base.steps import Steps
from tests.support import PATIENCE, eventually
from tests.support.topic_reader import open_reader

_POLL_TIMEOUT = 0.05  # seconds, as in a worker; the plain loop notices a stop after this time

type Body = Callable[[Message], Steps[None]]
type Consume = Callable[..., AbstractContextManager[None]]


def app_consumer(
    lab: Lab, database: Database, topic: str, body: Body, dead_letters: str | None = None
) -> AbstractContextManager[None]:
    app = app_in(database)
    app.topic(topic, dead_letters=dead_letters, max_consecutive_failures=None)(lab.function(body))
    return lab.running(app)


@contextmanager
def plain_consumer(
    lab: Lab, database: Database, topic: str, body: Body, dead_letters: str | None = None
) -> Iterator[None]:
    servers = {"bootstrap.servers": lab.broker.address}
    settings = {**servers, "group.id": database.name, "auto.offset.reset": "earliest"}
    stop = threading.Event()

    def loop() -> None:
        producer = Producer(servers) if dead_letters else None
        with closing(Consumer(settings)) as consumer:
            consumer.subscribe([topic])
            while not stop.is_set():
                if (message := consumer.poll(_POLL_TIMEOUT)) is not None:
                    try:
                        lab.run(body(message))
                    except DeclinedError:
                        producer.produce(dead_letters, message.value())
                        producer.flush(PATIENCE)

    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(loop)
        try:
            yield
        finally:
            stop.set()
            running.result(PATIENCE)


class Arrivals:
    """Notes when a handler begins, for a thread that waits for that."""

    def __init__(self) -> None:
        self._queue = SimpleQueue()

    def note(self, value: object) -> None:
        self._queue.put((value, time.perf_counter()))

    def time_of(self, expected: object) -> float:
        """Wait for the next arrival, which must have this value, and return its time."""
        value, arrived = self._queue.get(timeout=PATIENCE)
        check(value == expected, f"{value!r} arrived instead of {expected!r}")
        return arrived


def time_of_message(reader: Consumer, expected: bytes) -> float:
    """Wait for a reader's next message, which must have this value, and return its time."""
    while (message := reader.poll(PATIENCE)) is not None and message.error():
        pass  # the end of the partition
    arrived = time.perf_counter()
    check(message is not None and message.value() == expected, f"{expected!r} did not arrive")
    return arrived


def _note_and_pay(arrivals: Arrivals, database: Database, message: Message) -> Steps[None]:
    arrivals.note(message.value())
    yield from pay(database)


def handled_messages(library: ModuleType, consume: Consume, lab: Lab) -> Samples:
    topic, arrivals = lab.new_topic(), Arrivals()
    with (
        lab.database(library) as database,
        consume(lab, database, topic, partial(_note_and_pay, arrivals, database)),
    ):
        accounts = lab.observer[database.name].accounts
        for number in count(1):
            let_idle()
            started = time.perf_counter()
            lab.broker.produce(topic, b"%d" % number)
            seconds = arrivals.time_of(b"%d" % number) - started
            eventually(partial(accounts.find_one, {"payments": number}))
            yield seconds


def dead_letters(library: ModuleType, consume: Consume, lab: Lab) -> Samples:
    def decline(_message: Message) -> Steps[None]:
        yield database.accounts.find_one
        raise DeclinedError

    topic, letters = lab.new_topic(), lab.new_topic()
    with (
        lab.database(library) as database,
        closing(open_reader(lab.broker, letters)) as reader,
        consume(lab, database, topic, decline, letters),
    ):
        for number in count(1):
            let_idle()
            started = time.perf_counter()
            lab.broker.produce(topic, b"%d" % number)
            yield time_of_message(reader, b"%d" % number) - started


def starts_and_shutdowns(library: ModuleType, consume: Consume, lab: Lab) -> Samples:
    """Start a new group on a topic that has one message, and stop it when it is idle."""
    topic = lab.new_topic()
    lab.broker.produce(topic, b"1")
    while True:
        arrivals = Arrivals()
        with lab.database(library) as database:
            started = time.perf_counter()
            with consume(lab, database, topic, partial(_note_and_pay, arrivals, database)):
                start = arrivals.time_of(b"1") - started
                eventually(partial(lab.observer[database.name].accounts.find_one, {"payments": 1}))
                let_idle()
                stopped = time.perf_counter()
            shutdown = time.perf_counter() - stopped
        yield from (start, shutdown)


def _path(rows: tuple[str, ...], measure: Callable[..., Samples], **options: Any) -> Path:
    ours = partial(measure, saferetry, app_consumer)
    plain = partial(measure, pymongo, plain_consumer)
    return Path(rows, ours, plain, needs_kafka=True, **options)


PATHS = (
    _path(("produce to: handler",), handled_messages, samples=7),
    _path(("produce to: dead letter",), dead_letters, samples=7),
    _path(
        ("start: to a new app's first message", "shutdown: of an idle consumer"),
        starts_and_shutdowns,
        samples=3,
        warms_up=False,
    ),
)
