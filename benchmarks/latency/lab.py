"""The servers and clients on which a path is timed, so that it is written once for both clients."""

import asyncio
import random
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from types import ModuleType
from typing import Any

import pymongo
from pymongo.database import Database

import saferetry
from saferetry._base.steps import Steps, run, run_async
from tests.support import PATIENCE, random_name
from tests.support.broker import Broker

_POLL_PERIOD = 0.1  # seconds; that of the outbox, and a multiple of the consumer's


@dataclass(frozen=True)
class Lab:
    """One replica set with one kind of client.

    Attributes:
        observer: A plain client that prepares and checks the data.
        broker: None if no chosen path needs one.
        loop: The running event loop of the async clients, or None for sync ones.
    """

    uri: str
    primary_port: int
    observer: pymongo.MongoClient
    broker: Broker | None
    loop: asyncio.AbstractEventLoop | None

    def run[T](self, steps: Steps[T]) -> T:
        """Run steps where the clients work. They time themselves, to leave out the way there."""
        if self.loop is None:
            return run(steps)
        return asyncio.run_coroutine_threadsafe(run_async(steps), self.loop).result()

    def call(self, function: Callable[..., Any], *args: Any) -> Any:
        """Return the result of a sync or async function."""

        def steps() -> Steps[Any]:
            return (yield lambda: function(*args))

        return self.run(steps())

    def function(self, steps_of: Callable[[Any], Steps[Any]]) -> Callable[[Any], Any]:
        """Return a sync or async function that runs these steps for its argument."""

        def handle(argument):
            return run(steps_of(argument))

        async def handle_async(argument):
            return await run_async(steps_of(argument))

        return handle if self.loop is None else handle_async

    @contextmanager
    def database(
        self, library: ModuleType, uri: str | None = None, **options: Any
    ) -> Iterator[Database]:
        """Provide a new database with one account, on a connected client of this library."""
        name = random_name("latency")
        self.observer[name].accounts.insert_one({"_id": 1, "payments": 0})
        kind = library.MongoClient if self.loop is None else library.AsyncMongoClient
        client = kind(uri or self.uri, w="majority", socketTimeoutMS=10_000, **options)
        try:
            self.call(client.admin.command, "ping")
            yield client[name]
        finally:
            self.call(client.close)

    def check_payments(self, database: Database, expected: int) -> None:
        """Raise unless the account has had this many payments."""
        payments = self.observer[database.name].accounts.find_one()["payments"]
        check(payments == expected, f"{payments} payments took effect instead of {expected}")

    def new_topic(self) -> str:
        """Create a topic with one partition, and return its name."""
        name = random_name("latency")
        self.broker.create_topic(name)
        return name

    @contextmanager
    def running(self, app: saferetry.App, *, with_kafka: bool = True) -> Iterator[None]:
        """Run a worker during the block, whose end waits for the shutdown."""
        kafka = self.broker.address if with_kafka else None
        with ThreadPoolExecutor(1) as thread:
            worker = thread.submit(self.call, app.run if self.loop is None else app.serve, kafka)
            try:
                yield
            finally:
                app.stop()
                worker.result(PATIENCE)


type Samples = Iterator[float]


@dataclass(frozen=True)
class Path:
    """Something that a user waits for, with saferetry and on plain PyMongo or confluent-kafka.

    Attributes:
        rows: The names of the times that one sample consists of.
        ours: Takes samples without end, and yields the seconds of each row in turn. It raises if a
            sample did not take the path.
        plain: Does the same without saferetry.
        samples: How many are taken by default.
        warms_up: Whether a further sample comes first, and is not counted.
    """

    rows: tuple[str, ...]
    ours: Callable[[Lab], Samples]
    plain: Callable[[Lab], Samples]
    samples: int
    needs_kafka: bool = False
    warms_up: bool = True


def app_in(database: Database) -> saferetry.App:
    """Return an app that is named after its database."""
    return saferetry.App(database.name, database.client, database=database.name)


def pay(database: Database, session: Any = None) -> Steps[None]:
    """Make the one write of every handler."""
    payment = {"$inc": {"payments": 1}}
    yield lambda: database.accounts.update_one({"_id": 1}, payment, session=session)


def let_idle(period: float = _POLL_PERIOD) -> None:
    """Let a worker become idle, and return at a random point between two of its polls."""
    time.sleep(_POLL_PERIOD / 2 + random.uniform(0, period))


def check(condition: object, problem: str) -> None:
    """Raise a `RuntimeError` unless the condition holds."""
    if not condition:
        raise RuntimeError(problem)
