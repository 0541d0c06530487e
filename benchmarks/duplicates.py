"""Count the statements of a topic with `key=` whose duplicates arrive in other partitions.

A worker processes a backlog in four partitions, and each event adds its units to an account. Two
things can make several workers send more statements than one, and the streams separate them:

- Every tenth message repeats an event that another partition has at about the same offset, so two
  batches race for its key.
- Partitions write the same accounts, so their batches conflict and are replayed.

The stream "keyed" has a little of the second cause: each account belongs to one partition, and only
duplicates reach it from the others.

A statement is one update of an account. It is *lost to a race* if its transaction then failed to
insert its records, and *lost to a conflict* if that transaction ended uncommitted in any other way.
The balances are checked afterwards.
"""

import argparse
import json
import logging
import random
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import product
from typing import Any, Literal

import pymongo
from confluent_kafka import Producer
from pymongo import UpdateOne, monitoring
from pymongo.database import Database

import saferetry
from benchmarks.workloads import PARTITIONS
from saferetry._tools.lab.mongod import Mongod
from tests.support import eventually, random_name
from tests.support.broker import Broker
from tests.support.shop import consumer_settings

ACCOUNTS = 1_000
DUPLICATE_INTERVAL = 10  # messages
MAX_DISTANCE = 50  # offsets between an event and its duplicate
TIMEOUT = 300.0  # seconds

MODES: dict[str, dict[str, Any]] = {
    "list": {"batch": True},
    "buffered": {"buffer_writes": True},
    "shared": {"max_batch_size": 100},
}

Event = dict[str, Any]
Transaction = tuple[bytes, int]  # a session's ID and a `txnNumber`


@dataclass(frozen=True)
class Stream:
    """Which of the two causes a backlog has."""

    has_duplicates: bool
    accounts: Literal["of an event", "of a partition", "shared"]

    def logs(self, messages: int) -> list[list[Event]]:
        """Return the events of each partition."""
        chance = random.Random(0)
        length = messages // PARTITIONS

        def event(partition: int, offset: int) -> Event:
            account = chance.randrange(ACCOUNTS)
            if self.accounts == "of an event":
                account = offset * PARTITIONS + partition
            elif self.accounts == "of a partition":
                account += partition - account % PARTITIONS
            return {"id": f"{partition}-{offset}", "account": account, "units": 1 + offset % 7}

        originals = [[event(each, n) for n in range(length)] for each in range(PARTITIONS)]
        logs = [list(log) for log in originals]
        if self.has_duplicates:
            for partition, offset in product(
                range(PARTITIONS), range(0, length, DUPLICATE_INTERVAL)
            ):
                other = (partition + chance.randrange(1, PARTITIONS)) % PARTITIONS
                earlier = max(0, offset - chance.randrange(MAX_DISTANCE))
                logs[partition][offset] = originals[other][earlier]
        return logs


STREAMS = {
    "duplicates": Stream(has_duplicates=True, accounts="of an event"),
    "shared": Stream(has_duplicates=False, accounts="shared"),
    "both": Stream(has_duplicates=True, accounts="shared"),
    "keyed": Stream(has_duplicates=True, accounts="of a partition"),
}


class StatementCounter(monitoring.CommandListener):
    """Counts the updates of accounts, by how their transaction has ended."""

    def __init__(self) -> None:
        self._updates = Counter[Transaction]()
        self._recording: set[Transaction] = set()
        self._committing: set[Transaction] = set()

    def totals(self) -> Counter[str]:
        """Return the number of updates for each kind of end."""
        totals = Counter[str]()
        for transaction, updates in self._updates.items():
            if transaction in self._committing:
                totals["committed"] += updates
            else:
                totals["race" if transaction in self._recording else "conflict"] += updates
        return totals

    def started(self, event: monitoring.CommandStartedEvent) -> None:
        command = event.command
        if "autocommit" not in command:
            return
        transaction = (command["lsid"]["id"], command["txnNumber"])
        if command.get("update") == "accounts":
            self._updates[transaction] += len(command["updates"])
        elif command.get("insert") == "saferetry_records":
            self._recording.add(transaction)
        elif event.command_name == "commitTransaction":
            self._committing.add(transaction)

    def succeeded(self, _event: object) -> None:
        pass

    def failed(self, _event: object) -> None:
        pass


def produce(broker: Broker, topic: str, logs: list[list[Event]]) -> None:
    broker.create_topic(topic, PARTITIONS)
    producer = Producer({"bootstrap.servers": broker.address, "log_level": 0})
    for partition, log in enumerate(logs):
        for event in log:
            producer.produce(topic, json.dumps(event), partition=partition)
        if producer.flush(TIMEOUT):
            raise RuntimeError("Kafka did not accept the messages")


def define_handler(app: saferetry.App, topic: str, database: Database, mode: str) -> None:
    def change_for(event: Event) -> tuple[Event, Event]:
        return {"_id": event["account"]}, {"$inc": {"units": event["units"]}}

    def add_one(event: dict) -> None:
        database.accounts.update_one(*change_for(event))

    def add_many(event: list[dict]) -> None:
        database.accounts.bulk_write([UpdateOne(*change_for(each)) for each in event])

    register = app.topic(topic, key="event.id", same=("event.units",), **MODES[mode])
    register(add_many if mode == "list" else add_one)


def check(database: Database, logs: list[list[Event]]) -> None:
    """Raise a `RuntimeError` unless each event has counted once."""
    expected = Counter[int]()
    for event in {event["id"]: event for log in logs for event in log}.values():
        expected[event["account"]] += event["units"]
    if Counter({each["_id"]: each["units"] for each in database.accounts.find()}) != expected:
        raise RuntimeError("the accounts have the wrong balances")


def measure(
    broker: Broker, uri: str, topic: str, logs: list[list[Event]], mode: str, workers: int
) -> tuple[Counter[str], float]:
    """Let a new app process the topic. Return its statements, and the seconds after its start."""
    name, counter = random_name("duplicates"), StatementCounter()
    with (
        pymongo.MongoClient(uri, w="majority") as plain,
        saferetry.MongoClient(uri, socketTimeoutMS=60_000, event_listeners=[counter]) as client,
        ThreadPoolExecutor(1) as thread,
    ):
        accounts = {event["account"] for log in logs for event in log}
        plain[name].accounts.insert_many({"_id": each, "units": 0} for each in accounts)
        app = saferetry.App(name, client, database=name)
        define_handler(app, topic, client[name], mode)
        run = thread.submit(app.run, consumer_settings(broker, {}), workers=workers)

        def wait_for(messages: int) -> float:
            def has_processed() -> bool:
                return run.done() or sum(each.offset or 0 for each in app.partitions()) >= messages

            eventually(has_processed, TIMEOUT, interval=0.01)
            return time.perf_counter()

        try:
            started = wait_for(1)
            seconds = wait_for(sum(map(len, logs))) - started
        finally:
            app.stop()
        run.result()
        check(plain[name], logs)
        plain.drop_database(name)
    return counter.totals(), seconds


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.duplicates", description=__doc__)
    parser.add_argument("--messages", type=int, default=12_000)
    parser.add_argument("--workers", type=int, nargs="+", default=[1, 2, 4])
    parser.add_argument("--modes", nargs="+", choices=MODES, default=["list", "buffered"])
    parser.add_argument("--streams", nargs="+", choices=STREAMS, default=list(STREAMS))
    options = parser.parse_args()
    logging.disable(logging.WARNING)  # an app warns of each partition's first start
    print(
        f"{'stream':12}{'mode':10}{'workers':>8}{'statements':>12}{'per event':>11}"
        f"{'lost to races':>15}{'to conflicts':>14}{'seconds':>9}"
    )
    with Mongod() as server, Broker() as broker:
        for stream in options.streams:
            topic, logs = random_name("events"), STREAMS[stream].logs(options.messages)
            produce(broker, topic, logs)
            for mode, workers in product(options.modes, options.workers):
                totals, seconds = measure(broker, server.uri, topic, logs, mode, workers)
                print(
                    f"{stream:12}{mode:10}{workers:8}{totals.total():12,}"
                    f"{totals.total() / totals['committed']:11.2f}{totals['race']:15,}"
                    f"{totals['conflict']:14,}{seconds:9.1f}",
                    flush=True,
                )


if __name__ == "__main__":
    main()
