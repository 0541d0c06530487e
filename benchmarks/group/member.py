"""One member of the group, as a program: it polls sales, counts them in bulk and commits.

It reads each `Assignment` as a line of JSON, says when it is ready, waits for the line that starts
it, and answers with a `Report`. It uses only the public API, so it also runs on an earlier release.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections import Counter
from contextlib import closing
from dataclasses import asdict, dataclass, field
from typing import Any

import pymongo
from confluent_kafka import OFFSET_BEGINNING, Consumer, Message, TopicPartition
from pymongo import UpdateOne
from pymongo.errors import PyMongoError

import saferetry
from saferetry import events

_POLL_TIMEOUT = 30.0  # seconds


@dataclass(frozen=True)
class Assignment:
    """What a member is to do. Its group, its app and its database are all called `name`.

    Attributes:
        is_protected: Whether it uses `@app.once()`, or else plain PyMongo.
        by_partition: Whether it keeps a document for each product and partition.
    """

    name: str
    broker: str
    uri: str
    login: dict[str, str]
    topic: str
    partitions: list[int]
    seconds: float
    is_protected: bool
    by_partition: bool
    is_ordered: bool
    poll_size: int


@dataclass
class Report:
    """What a member has done.

    Attributes:
        seconds: From its start until its last call ended.
        calls: The seconds of each call.
        sold: The messages of each product that its calls have counted.
        contended: The seconds of its `contended` events.
        error: The name of the error that has ended its loop, if any.
    """

    seconds: float = 0.0
    calls: list[float] = field(default_factory=list)
    sold: dict[str, int] = field(default_factory=dict)
    contended: float = 0.0
    error: str | None = None


def run(job: Assignment) -> Report:
    report = Report()
    sold: Counter[str] = Counter()
    package = saferetry if job.is_protected else pymongo
    client = package.MongoClient(job.uri, socketTimeoutMS=10_000, **job.login)
    stock = client[job.name].stock

    def id_of(message: Message) -> str:
        product = message.value().decode()
        return f"{product}/{message.partition()}" if job.by_partition else product

    def count(messages: list[Message]) -> None:
        updates = [
            UpdateOne({"_id": id_of(each)}, {"$inc": {"sold": 1}}, upsert=True) for each in messages
        ]
        stock.bulk_write(updates, ordered=job.is_ordered)

    def on_event(event: events.Event) -> None:
        report.contended += event.seconds if event.kind == "contended" else 0.0

    if job.is_protected:
        count = saferetry.App(job.name, client, database=job.name).once(name=job.name)(count)
    settings = {"bootstrap.servers": job.broker, "group.id": job.name, "enable.auto.commit": False}
    with client, closing(Consumer(settings)) as consumer:

        def handle_poll(size: int) -> None:
            messages = consumer.consume(size, _POLL_TIMEOUT)
            if len(messages) < size:
                raise RuntimeError("the backlog is used up")
            called = time.monotonic()
            try:
                count(messages)
            finally:
                report.calls.append(time.monotonic() - called)
            sold.update(each.value().decode() for each in messages)
            consumer.commit(asynchronous=False)

        consumer.assign(
            [TopicPartition(job.topic, each, OFFSET_BEGINNING) for each in job.partitions]
        )
        handle_poll(1)  # connects, and creates the indexes
        report.calls.clear()
        answer("ready")
        sys.stdin.readline()
        stop_listening = events.listen(on_event)
        started = time.monotonic()
        try:
            while time.monotonic() - started < job.seconds:
                handle_poll(job.poll_size)
        except PyMongoError as exc:
            report.error = type(exc).__name__
        report.seconds = time.monotonic() - started
        stop_listening()
    report.sold = dict(sold)
    return report


def answer(value: Any) -> None:
    print(json.dumps(value), flush=True)


def main() -> None:
    logging.disable(logging.WARNING)
    while line := sys.stdin.readline():
        answer(asdict(run(Assignment(**json.loads(line)))))


if __name__ == "__main__":
    main()
