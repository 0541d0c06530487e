"""The consumers that the Kafka benchmarks compare: a plain loop, and `@app.topic`.

Each of them works on a `Job` until it is told to stop.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from multiprocessing.synchronize import Event
from typing import Any

import pymongo
from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, TopicPartition
from pymongo.database import Database

import saferetry
from benchmarks.workloads import PARTITIONS, Workload, upsert_decoded

BULK_SIZE = 500  # the default of both `@app.topic` and Kafka Connect
_POLL_TIMEOUT = 0.01  # seconds; the plain loop waits this long for its last, partial poll


@dataclass(frozen=True)
class Job:
    """What a consumer is to do. Its topic, its group and its database are all called `name`."""

    name: str
    broker: str
    uri: str
    workload: Workload
    workers: int


def consume_with_pymongo(job: Job, stop: Event, *, batch: bool = False) -> None:
    """Write each message or each poll with plain PyMongo, at least once."""

    def store_each(database: Database, messages: list[Message]) -> None:
        for message in messages:
            job.workload.store(database, message)

    poll_in_threads(job, stop, job.workload.store_many if batch else store_each)


def poll_in_threads(
    job: Job, stop: Event, store: Callable[[Database, list[Message]], None]
) -> None:
    """Poll, store and commit in a loop. Each thread has its own partitions."""
    settings = {"bootstrap.servers": job.broker, "group.id": job.name, "enable.auto.commit": False}

    def loop(partitions: range) -> None:
        with closing(Consumer(settings)) as consumer:
            consumer.assign(
                [TopicPartition(job.name, each, OFFSET_BEGINNING) for each in partitions]
            )
            while not stop.is_set():
                if messages := consumer.consume(BULK_SIZE, _POLL_TIMEOUT):
                    store(database, messages)
                    consumer.commit()

    with pymongo.MongoClient(job.uri) as client, ThreadPoolExecutor(job.workers) as threads:
        database = client[job.name]
        shares = [range(first, PARTITIONS, job.workers) for first in range(job.workers)]
        list(threads.map(loop, shares))


def consume_with_app(job: Job, stop: Event, **options: Any) -> None:
    """Run an `App`, passing `options` to `@app.topic`."""
    store = job.workload.store_many if options.get("batch") else job.workload.store
    with _running_app(job, stop) as (app, database):

        @app.topic(job.name, **options)
        def handle(received: Any) -> None:
            store(database, received)


def consume_with_keys(job: Job, stop: Event) -> None:
    """Run an `App` that upserts lists of orders, and records the ID of each to skip duplicates."""
    with _running_app(job, stop) as (app, database):

        @app.topic(job.name, batch=True, key="orders._id", same=("orders.item", "orders.text"))
        def handle(orders: list[dict]) -> None:
            upsert_decoded(database, orders)


@contextmanager
def _running_app(job: Job, stop: Event) -> Iterator[tuple[saferetry.App, Database]]:
    """Let the block add a handler to an app, and then run that app until it is told to stop."""
    with saferetry.MongoClient(job.uri) as client, ThreadPoolExecutor(1) as thread:
        app = saferetry.App(job.name, client, database=job.name)
        yield app, client[job.name]
        run = thread.submit(app.run, {"bootstrap.servers": job.broker}, workers=job.workers)
        while not stop.wait(1.0) and not run.done():
            pass
        app.stop()
        run.result()
