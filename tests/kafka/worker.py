"""A consumer as a process of its own: `python -m tests.kafka.worker JSON`.

Each effect gets the next number of its partition. So one look tells what was done twice, left out or done too early: the
message at offset 7 must have number 7.
"""

from __future__ import annotations

import json
import signal
import sys
import threading
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pymongo
from confluent_kafka import Consumer
from pymongo.errors import PyMongoError

import saferetry
from saferetry import App

WAYS: dict[str, dict[str, Any]] = {
    "alone": {},
    "together": {"together": 50},
    "batch": {"batch": True},
    "plain": {},
}


@dataclass(frozen=True, slots=True)
class Job:
    """What a consumer is told."""

    way: str
    name: str
    uri: str
    kafka: dict[str, Any]
    assignment: str  # the file in which it reports its partitions


def report(job: Job, partitions: list[int]) -> None:
    """Tell the proof which partitions this consumer has."""
    draft = Path(f"{job.assignment}.draft")
    draft.write_text(json.dumps(partitions))
    draft.replace(job.assignment)


def book(database: Any, messages: list[Any]) -> None:
    """Write a message's effects: two documents, so that one of them can be missing."""
    partition, count = messages[0].partition(), len(messages)
    before = database.counters.find_one_and_update(
        {"_id": partition}, {"$inc": {"count": count}}, upsert=True
    ) or {"count": 0}
    numbers = range(before["count"], before["count"] + count)
    effects = [
        {"partition": partition, "offset": message.offset(), "number": number}
        for number, message in zip(numbers, messages, strict=True)
    ]
    if count == 1:
        database.effects.insert_one(effects[0])
    else:
        database.effects.insert_many(effects)


def consume(job: Job) -> None:
    """Run the app until a signal ends it."""
    client: Any = saferetry.MongoClient(job.uri)
    app = App(job.name, client, database=job.name)

    @app.topic(job.name, **WAYS[job.way])
    def handle(messages: Any) -> None:
        book(client[job.name], messages if isinstance(messages, list) else [messages])

    def keep_reporting() -> None:
        while True:
            report(job, [int(each["partition"].rpartition("/")[2]) for each in app.health()])
            time.sleep(0.1)

    threading.Thread(target=keep_reporting, daemon=True).start()
    app.run(job.kafka)


def consume_plainly(job: Job) -> None:
    """Do the same as people do without us: again until there is no error, then commit the offset."""
    database = pymongo.MongoClient[Any](job.uri)[job.name]
    stopped: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _frame: stopped.append(number))
    consumer = Consumer({
        "group.id": job.name, "enable.auto.commit": False, "auto.offset.reset": "earliest", **job.kafka
    })  # fmt: skip
    consumer.subscribe(  # the default, eager protocol assigns and revokes all partitions at once
        [job.name],
        on_assign=lambda _, assigned: report(job, [each.partition for each in assigned]),
        on_revoke=lambda *_: report(job, []),
    )
    while not stopped:
        message = consumer.poll(0.1)
        while message is not None and message.error() is None and not stopped:
            try:
                book(database, [message])
            except PyMongoError:
                time.sleep(0.1)
            else:
                consumer.commit(message=message)
                break
    consumer.close()


if __name__ == "__main__":
    given = Job(**json.loads(sys.argv[1]))
    (consume_plainly if given.way == "plain" else consume)(given)
