"""Measure a topic with `key=` and `batch=True` beside an inbox that is written by hand.

Each variant gets the same messages, of which every tenth is a duplicate, decodes them into models,
and adds their units to one total. So little work leaves the inbox's own cost undiluted. There is no
broker, because polling costs all variants the same: the topic's batches go to the executor that a
worker uses. Each variant has its own process, and they alternate. The stored total is then checked.

The same inbox runs in two places. In a topic's handler, it is what `key=` replaces, so the ratio is
the price of that option. On plain PyMongo it stores no offset and cannot replay a statement, so the
ratio also includes what any topic costs.
"""

from __future__ import annotations

import argparse
import hashlib
import statistics
import time
import tracemalloc
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from datetime import UTC, datetime, timedelta
from functools import partial
from itertools import count, islice
from multiprocessing import get_context
from typing import Any

import pymongo
from confluent_kafka import Message
from pydantic import BaseModel
from pymongo.client_session import ClientSession
from pymongo.database import Database
from pymongo.read_concern import ReadConcern

import saferetry
from benchmarks.client import WARM_UP_ROUNDS, Timing, print_ratios, run_alternately
from saferetry._base.steps import run
from saferetry._engine.attempt.model import Committed
from saferetry._worker.consumer.offsets.store import OffsetStore, offsets_collection
from saferetry._worker.consumer.processing.execution import BatchExecutor
from saferetry._worker.registry import registry_of
from saferetry.testing import make_message
from tests.support import Mongod, random_name

TOPIC = "usage"
GROWTH = 10  # the larger batches hold this many times as many messages, and make up one round
DUPLICATE_INTERVAL = 10  # messages

Document = dict[str, Any]
Process = Callable[[list[Message]], None]


class Usage(BaseModel):
    """The payload of a message."""

    id: str
    account: int
    units: int
    text: str


RecordOf = Callable[[str, Usage], Document]


def number_at(offset: int) -> int:
    """Return the number of a message's event. A duplicate repeats one from half the log ago."""
    if offset % DUPLICATE_INTERVAL != DUPLICATE_INTERVAL - 1:
        return offset
    return offset // (2 * DUPLICATE_INTERVAL) * DUPLICATE_INTERVAL


def usage_of(number: int) -> Usage:
    return Usage(id=f"usage-{number:012}", account=number % 1000, units=number % 7, text="x" * 230)


def add_units(
    database: Database, events: list[Usage], session: ClientSession | None = None
) -> None:
    """Do the work that every variant does."""
    update = {"$inc": {"units": sum(event.units for event in events)}}
    database.totals.update_one({"_id": TOPIC}, update, session=session)


def bare_record(_app: str, event: Usage) -> Document:
    """Return the least that skips a duplicate. It cannot tell one from other work under its ID."""
    return {"_id": event.id}


def comparing_record(app: str, event: Usage) -> Document:
    """Return a record like saferetry's, with its app, its handler and a hash of two fields."""
    content = hashlib.sha256(f"{event.account}/{event.units}".encode()).digest()
    return {"_id": {"app": app, "handler": TOPIC, "key": event.id}, "same": content}


def model_record(app: str, event: Usage) -> Document:
    """Return such a record with a hash of the whole model's JSON."""
    content = hashlib.sha256(event.model_dump_json().encode()).digest()
    return {"_id": {"app": app, "handler": TOPIC, "key": event.id}, "same": content}


def key_in(record_id: str | Document) -> str:
    return record_id if isinstance(record_id, str) else record_id["key"]


class Inbox:
    """Skips duplicates with one `find` and one `insert_many`, as a user would write it."""

    def __init__(self, database: Database, record_of: RecordOf) -> None:
        self._database = database
        self._record_of = record_of
        self._records = database.get_collection("inbox", read_concern=ReadConcern("majority"))
        self._records.create_index("expires", expireAfterSeconds=0)

    def screen(self, events: list[Usage]) -> tuple[list[Usage], list[Document]]:
        """Return the events that are no duplicates, and their records."""
        app, record_of = self._database.name, self._record_of
        records = [record_of(app, event) for event in events]
        query = {"_id": {"$in": [record["_id"] for record in records]}}
        found = self._records.find(query, batch_size=len(records) + 1)
        firsts = {key_in(record["_id"]): record for record in found}
        expires = datetime.now(UTC) + timedelta(days=14)
        new_events, new_records = [], []
        for event, record in zip(events, records, strict=True):
            first = firsts.setdefault(event.id, record)
            if first is record:
                record["expires"] = expires
                new_events.append(event)
                new_records.append(record)
            elif first.get("same") != record.get("same"):
                raise ValueError(f"{event.id} names other work")
        return new_events, new_records

    def apply(
        self, events: list[Usage], records: list[Document], session: ClientSession | None = None
    ) -> None:
        """Do the work of the new events, and store their records."""
        add_units(self._database, events, session)
        self._records.insert_many(records, session=session)


def plain_loop(record_of: RecordOf, uri: str, name: str) -> Process:
    """Return a function that uses an inbox on plain PyMongo. It stores no offset."""
    client = pymongo.MongoClient[Any](uri, w="majority")
    inbox = Inbox(client[name], record_of)

    def process(messages: list[Message]) -> None:
        new = inbox.screen([Usage.model_validate_json(message.value()) for message in messages])
        with client.start_session(causal_consistency=False) as session:
            session.with_transaction(partial(inbox.apply, *new))

    return process


def topic(uri: str, name: str, record_of: RecordOf | None = None, **options: Any) -> Process:
    """Return a function that processes a batch as a worker does, with an inbox or options."""
    client = saferetry.MongoClient[Any](uri, w="majority", socketTimeoutMS=60_000)
    app = saferetry.App(name, client, database=name)
    inbox = None if record_of is None else Inbox(client[name], record_of)

    @app.topic(TOPIC, batch=True, **options)
    def on_usage(events: list[Usage]) -> None:
        if inbox is None:
            add_units(client[name], events)
        else:
            inbox.apply(*inbox.screen(events))

    registry = registry_of(app)
    [registered] = registry.topics
    store = OffsetStore(offsets_collection(client, name), "cluster", name, TOPIC, "topic", 0)
    run(registry.records.prepare())
    run(store.load())
    executor = BatchExecutor(name, registered, client, run)

    def process(messages: list[Message]) -> None:
        outcome = executor.execute(executor.handler_batch(messages), store)
        if not isinstance(outcome, Committed):
            raise outcome.error
        store.next_offset = outcome.result

    return process


IN_HANDLER = "an inbox in the handler"
WITH_MODEL = "an inbox that compares the model"
PLAIN = "that inbox on plain PyMongo"
BARE = "bare IDs on plain PyMongo"
UNKEYED = "no key (applies duplicates)"
VARIANTS = {
    IN_HANDLER: partial(topic, record_of=comparing_record),
    PLAIN: partial(plain_loop, comparing_record),
    WITH_MODEL: partial(topic, record_of=model_record),
    BARE: partial(plain_loop, bare_record),
    UNKEYED: topic,
    "key=, same=()": partial(topic, key="events.id", same=()),
    "key=, same= with two paths": partial(
        topic, key="events.id", same=("events.account", "events.units")
    ),
    "key=, same= with the model": partial(topic, key="events.id", same=("events",)),
}


class ProcessState:
    """What the process of one variant keeps between rounds."""

    process: Process
    offsets: Iterator[int]
    batch_size: int
    round_size: int


_state = ProcessState()


def initialize_process(uri: str, name: str, variant: str, batch_size: int, round_size: int) -> None:
    _state.process = VARIANTS[variant](uri, name)
    _state.offsets = count()
    _state.batch_size = batch_size
    _state.round_size = round_size


def next_batch() -> list[Message]:
    return [
        make_message(usage_of(number_at(offset)), topic=TOPIC, partition=0, offset=offset)
        for offset in islice(_state.offsets, _state.batch_size)
    ]


def run_round() -> Timing:
    batches = [next_batch() for _ in range(_state.round_size // _state.batch_size)]
    wall_start = time.perf_counter()
    cpu_start = time.process_time()
    for batch in batches:
        _state.process(batch)
    return Timing(wall=time.perf_counter() - wall_start, cpu=time.process_time() - cpu_start)


def measure_peak() -> int:
    """Return the peak of Python's allocations for one further batch, without its messages."""
    batch = next_batch()
    tracemalloc.start()
    _state.process(batch)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak


def check(database: Database, variant: str, messages: int) -> None:
    """Raise a `RuntimeError` unless each event has counted once, or each message without a key."""
    numbers = [number_at(offset) for offset in range(messages)]
    counted = numbers if variant == UNKEYED else set(numbers)
    if database.totals.find_one()["units"] != sum(usage_of(number).units for number in counted):
        raise RuntimeError(f"{variant} has stored the wrong total")


def measure(uri: str, batch_size: int, round_size: int, rounds: int) -> None:
    """Run all variants with one size of batch, and print their figures."""
    spawn = get_context("spawn")
    names = {variant: random_name("bench") for variant in VARIANTS}
    pools = {
        variant: ProcessPoolExecutor(
            1, spawn, initialize_process, (uri, name, variant, batch_size, round_size)
        )
        for variant, name in names.items()
    }
    with pymongo.MongoClient[Any](uri, w="majority") as client:
        for name in names.values():
            client[name].totals.insert_one({"_id": TOPIC, "units": 0})
        timings = run_alternately(pools, run_round, rounds)
        heading = f"Batches of {batch_size:,}, for each message"
        print(f"\n{heading:36}{'time, µs':>12}{'client CPU, µs':>16}{'peak bytes':>12}")
        for variant, pool in pools.items():
            with pool:
                peak = pool.submit(measure_peak).result() / batch_size
            messages = (WARM_UP_ROUNDS + rounds) * round_size + batch_size
            check(client[names[variant]], variant, messages)
            client.drop_database(names[variant])
            wall = statistics.median(each.wall for each in timings[variant]) / round_size
            cpu = statistics.median(each.cpu for each in timings[variant]) / round_size
            print(f"{variant:36}{wall * 1e6:12.1f}{cpu * 1e6:16.1f}{peak:12,.0f}")
    for reference in (IN_HANDLER, WITH_MODEL, PLAIN):
        print_ratios(timings, reference)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.keyed_batch", description=__doc__)
    parser.add_argument("--rounds", type=int, default=15, help="measurements per variant")
    parser.add_argument("--batch-size", type=int, default=500, help="of the smaller batches")
    options = parser.parse_args()
    round_size = GROWTH * options.batch_size
    with Mongod() as server:
        for batch_size in (options.batch_size, round_size):
            measure(server.uri, batch_size, round_size, options.rounds)


if __name__ == "__main__":
    main()
