"""A consumer process for the chaos test: `python -m tests.worker.consumer.worker JSON`.

Each message takes the next sequence number of its partition, so the message at offset 7 must get
number 7. Any duplicated, missing or reordered write shows up as a mismatch.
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

MODES: dict[str, dict[str, Any]] = {
    "alone": {},
    "together": {"max_batch_size": 50},
    "batch": {"batch": True},
    "plain": {},
}


@dataclass(frozen=True, slots=True)
class Job:
    """The configuration of a consumer process."""

    mode: str
    name: str
    uri: str
    kafka: dict[str, Any]
    assignment: str  # the file in which it reports its partitions


def report_assignment(file: str, partitions: list[int]) -> None:
    """Atomically publish this consumer's partitions to the chaos test."""
    draft = Path(f"{file}.draft")
    draft.write_text(json.dumps(partitions))
    draft.replace(file)


def write_effects(database: Any, messages) -> None:
    """Write to two collections, so that a partly applied message can be detected."""
    partition = messages[0].partition()
    count = len(messages)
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

    @app.topic(job.name, **MODES[job.mode])
    def handle(messages) -> None:
        write_effects(client[job.name], messages if isinstance(messages, list) else [messages])

    keep_reporting(app, job.assignment)
    app.run(job.kafka)


def keep_reporting(app: App, file: str) -> None:
    """Report an app's partitions in the background."""

    def report() -> None:
        while True:
            report_assignment(file, [status.partition for status in app.partitions()])
            time.sleep(0.1)

    threading.Thread(target=report, daemon=True).start()


def consume_with_plain_pymongo(job: Job) -> None:
    """Run the control with plain PyMongo: retry until there is no error, then commit the offset."""
    database = pymongo.MongoClient[Any](job.uri)[job.name]
    stopped: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _frame: stopped.append(number))
    consumer = Consumer(
        {
            "group.id": job.name,
            "enable.auto.commit": False,
            "auto.offset.reset": "earliest",
            **job.kafka,
        }
    )
    # The default, eager protocol assigns and revokes all partitions at once.
    consumer.subscribe(
        [job.name],
        on_assign=lambda _, assigned: report_assignment(
            job.assignment, [each.partition for each in assigned]
        ),
        on_revoke=lambda *_: report_assignment(job.assignment, []),
    )
    while not stopped:
        message = consumer.poll(0.1)
        while message is not None and message.error() is None and not stopped:
            try:
                write_effects(database, [message])
            except PyMongoError:
                time.sleep(0.1)
            else:
                consumer.commit(message=message)
                break
    consumer.close()


def main() -> None:
    job = Job(**json.loads(sys.argv[1]))
    if job.mode == "plain":
        consume_with_plain_pymongo(job)
    else:
        consume(job)


if __name__ == "__main__":
    main()
