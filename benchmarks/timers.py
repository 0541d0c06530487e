"""Measure timers: their lateness, their rate, and what many waiting ones cost everything else.

The lateness runs from a timer's stored due time until its function begins, on an idle worker.
For the rate, a worker finds a backlog of due timers, each of which inserts one document. The
variants alternate, and their data is checked. The waiting timers are copies of a real one, with
due times spread over a day. A scrape is both samples that a worker takes for its gauges, and
`status` is what that command reads, without the start of Python.

`--keys` measures timers with a key instead: the commands for 500 moves, the time until a worker has
fired many that are due together, and what waiting ones cost a handler that moves or cancels one,
and `calls list --key`.
"""

import argparse
import datetime as dt
import logging
import random
import statistics
import time
import uuid
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from itertools import batched, pairwise, product
from typing import Any

import pymongo
from bson import Timestamp
from pymongo.database import Database

import saferetry
from saferetry import App
from saferetry._base.steps import run
from saferetry._tools.inspection.status import read_report
from saferetry._tools.lab.mongod import Mongod
from saferetry._worker.health.gauges import Sampler
from saferetry._worker.health.model import Release
from saferetry._worker.outbox.calls.parked import find_keyed
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.blocking import step_runner_for
from saferetry._worker.runtime.supervisor import Supervisor
from tests.support import CommandLog, eventually, random_name
from tests.support.profiler import profiled

DAY = 86_400
FILL_BATCH = 10_000
MOVES = 500  # in one handler
SAMPLES = 9  # of each cost
TIMEOUT = 600.0  # seconds
OUTBOX = "saferetry_outbox"
COST_HEADER = f"\n{'waiting':>10}  {'operation':12}{'ms':>10}{'keys':>12}{'documents':>12}"


@contextmanager
def open_app(
    uri: str, name: str, kind: type = saferetry.MongoClient, key: str | None = None
) -> Iterator[App]:
    """Provide an app with the timer `fire`, which stores its argument and the time."""
    client = kind(uri, appName="timers")
    app = App(name, client, database=name)
    firings = client[name].firings

    def fire(number: int) -> None:
        firings.insert_one({"number": number, "at": time.time()})

    async def fire_async(number: int) -> None:
        await firings.insert_one({"number": number, "at": time.time()})

    def close():
        yield client.close

    app.timer(name="fire", key=key)(fire if kind is saferetry.MongoClient else fire_async)
    try:
        yield app
    finally:
        step_runner_for(client)(close())


def set_timers(uri: str, name: str, delays: list[float]) -> None:
    """Set a timer for each delay, with its index as the argument."""
    with saferetry.MongoClient(uri) as client:
        app = App(name, client, database=name)
        fire = app.timer(name="fire")(lambda _number: None)

        @app.once(key="key")
        def set_all(key: str) -> None:
            for number, delay in enumerate(delays):
                fire.after(delay, number)

        set_all(uuid.uuid4().hex)


def fire_all(app: App, database: Database, workers: int, count: int) -> list[dict[str, Any]]:
    """Run a worker until the outbox is empty, and return the firings, of which each has one."""
    with ThreadPoolExecutor(1) as pool:
        running = pool.submit(app.run, workers=workers)
        try:
            # A `find_one` would step over every deleted timer, and so slow the server down.
            waiting = database[OUTBOX].estimated_document_count
            eventually(lambda: running.done() or not waiting(), TIMEOUT, 0.2)
        finally:
            app.stop()
        running.result()
    firings = list(database.firings.find(sort=[("at", 1)]))
    if sorted(each["number"] for each in firings) != list(range(count)):
        raise RuntimeError("a timer was lost or repeated")
    return firings


def report_lateness(uri: str, observer: pymongo.MongoClient, samples: int) -> None:
    database = observer[random_name("lateness")]
    set_timers(uri, database.name, [1 + (n + random.random()) / 4 for n in range(samples)])
    due = {each["args"][0]: each["due"].timestamp() for each in database.saferetry_outbox.find()}
    with open_app(uri, database.name) as app:
        firings = fire_all(app, database, 1, samples)
    late = sorted(1000 * (each["at"] - due[each["number"]]) for each in firings)
    print(
        f"lateness of {samples} timers: least {late[0]:.0f} ms, "
        f"median {statistics.median(late):.0f} ms, most {late[-1]:.0f} ms\n"
    )


def report_rates(uri: str, observer: pymongo.MongoClient, count: int, rounds: int) -> None:
    kinds = (saferetry.MongoClient, saferetry.AsyncMongoClient)
    rates = {variant: [] for variant in product(kinds, (1, 4))}
    for _, (kind, workers) in product(range(rounds), rates):
        database = observer[random_name("rate")]
        set_timers(uri, database.name, [0] * count)
        with open_app(uri, database.name, kind) as app:
            firings = fire_all(app, database, workers, count)
        rates[kind, workers].append((count - 1) / (firings[-1]["at"] - firings[0]["at"]))
        observer.drop_database(database.name)
    print(f"{'client':20}{'workers':>8}{'timers/s':>10}")
    for (kind, workers), each in rates.items():
        print(f"{kind.__name__:20}{workers:8}{statistics.median(each):10.0f}")


def add_waiting(database: Database, timer: dict[str, Any], count: int) -> None:
    def copy() -> dict[str, Any]:
        due = timer["due"] + dt.timedelta(seconds=random.uniform(0, DAY))
        return timer | {"id": str(uuid.uuid4()), "due": due, "ts": Timestamp(due, 1)}

    for batch in batched(range(count), FILL_BATCH, strict=False):
        database.saferetry_outbox.insert_many([copy() for _ in batch])


def operations_of(app: App) -> dict[str, Callable[[], object]]:
    registry = registry_of(app)
    queue = CallQueue(registry.outbox, registry.functions.values())
    release = Release.of((), registry.functions)
    sampler = Sampler(registry.outbox, release, None, dict, run, Supervisor(app.name))
    return {
        "idle claim": lambda: run(queue.claim(list(registry.functions))),
        "scrape": lambda: (sampler._sample_backlog(), sampler._sample_state()),
        "status": lambda: read_report(app.name, registry, None),
    }


def milliseconds_of(operation: Callable[[], object]) -> float:
    started = time.perf_counter()
    operation()
    return 1000 * (time.perf_counter() - started)


def report_cost(database: Database, size: int, name: str, operation: Callable[[], object]) -> None:
    median = statistics.median(milliseconds_of(operation) for _ in range(SAMPLES))
    with profiled(database, "timers") as commands:
        operation()
    keys = sum(each["keysExamined"] for each in commands)
    documents = sum(each["docsExamined"] for each in commands)
    print(f"{size:10,}  {name:12}{median:10.1f}{keys:12,}{documents:12,}", flush=True)


def report_costs(uri: str, observer: pymongo.MongoClient, sizes: list[int]) -> None:
    database = observer[random_name("waiting")]
    set_timers(uri, database.name, [DAY])
    timer = database.saferetry_outbox.find_one({}, {"_id": False})
    print(COST_HEADER)
    with open_app(uri, database.name) as app:
        for size in [1, *sorted(sizes)]:
            add_waiting(database, timer, size - database.saferetry_outbox.count_documents({}))
            eventually(lambda size=size: app.backlog()["scheduled"] == size, TIMEOUT)
            for name, operation in operations_of(app).items():
                report_cost(database, size, name, operation)


class KeyedTimers:
    """Changes the timers of `fire`, whose key is their number, in calls of a handler."""

    def __init__(self, client: saferetry.MongoClient, name: str) -> None:
        self.app = App(name, client, database=name)
        self.fire = self.app.timer(name="fire", key="number")(lambda number: number)
        self._changes: list[Callable[[], object]] = []

        @self.app.once(key="key")
        def make_changes(key: str) -> None:
            for change in self._changes:
                change()

        self._handler = make_changes

    def commit(self, change: Callable[[int], object], numbers: Iterable[int]) -> None:
        self._changes = [partial(change, number) for number in numbers]
        self._handler(uuid.uuid4().hex)


def report_commands(uri: str) -> None:
    log = CommandLog()
    with saferetry.MongoClient(uri, event_listeners=[log]) as client:
        timers = KeyedTimers(client, random_name("moves"))
        tomorrow = dt.datetime.now(dt.UTC) + dt.timedelta(days=1)
        timers.commit(partial(timers.fire.after, DAY), range(MOVES))
        for name, change in [
            ("moves with after", partial(timers.fire.after, DAY)),
            ("moves with at", partial(timers.fire.at, tomorrow)),
            ("cancellations", timers.fire.cancel),
            ("cancellations of nothing", timers.fire.cancel),
        ]:
            log.clear()
            milliseconds = milliseconds_of(partial(timers.commit, change, range(MOVES)))
            names = [next(iter(each)) for each in log.commands() if OUTBOX in each.values()]
            print(
                f"{MOVES} {name}: {milliseconds:.0f} ms, {log.sends()} commands, "
                f"of which on the outbox: {', '.join(names)}"
            )


def report_burst(uri: str, observer: pymongo.MongoClient, count: int) -> None:
    database = observer[random_name("burst")]
    with saferetry.MongoClient(uri) as client:
        timers = KeyedTimers(client, database.name)
        set_due = partial(timers.fire.at, dt.datetime.now(dt.UTC))
        for numbers in batched(range(count), MOVES, strict=False):
            timers.commit(set_due, numbers)
    with open_app(uri, database.name, key="number") as app:
        started = time.time()
        seconds = fire_all(app, database, 4, count)[-1]["at"] - started
    print(
        f"\n{count:,} timers with a key, due together, on four workers: "
        f"{seconds:.1f} s, {count / seconds:.0f} a second",
        flush=True,
    )
    observer.drop_database(database.name)


def add_keyed(database: Database, timer: dict[str, Any], numbers: range) -> None:
    """Insert copies of a timer under these keys. They are due in order, which is quick to index."""

    def copy(number: int) -> dict[str, Any]:
        due = timer["due"] + dt.timedelta(milliseconds=number)
        slot = timer["slot"] | {"key": str(number)}
        own = {"id": str(uuid.uuid4()), "args": [number], "slot": slot}
        return timer | own | {"due": due, "ts": Timestamp(due, 1)}

    for batch in batched(numbers, FILL_BATCH, strict=False):
        database[OUTBOX].insert_many(map(copy, batch))


def report_keyed_costs(uri: str, observer: pymongo.MongoClient, sizes: list[int]) -> None:
    database = observer.get_database(random_name("keyed"), write_concern=pymongo.WriteConcern(1))
    print(COST_HEADER)
    with saferetry.MongoClient(uri, appName="timers") as client:
        timers = KeyedTimers(client, database.name)
        timers.commit(partial(timers.fire.after, DAY), [0])
        timer = database[OUTBOX].find_one({}, {"_id": False})
        for filled, size in pairwise([1, 100, *sorted(sizes)]):
            add_keyed(database, timer, range(filled, size))
            numbers = random.sample(range(size), SAMPLES + 1)
            for name, operation in keyed_operations_of(timers).items():
                unused = iter(numbers)
                report_cost(database, size, name, lambda run=operation, n=unused: run(next(n)))
            if (stored := database[OUTBOX].estimated_document_count()) != size:
                raise RuntimeError(f"{size:,} timers should be waiting, not {stored:,}")


def keyed_operations_of(timers: KeyedTimers) -> dict[str, Callable[[int], object]]:
    """Return what can be done for a key. In this order, each finds what its name says."""

    def list_key(number: int) -> None:
        if len(run(find_keyed(registry_of(timers.app).outbox, [str(number)]))) != 1:
            raise RuntimeError("the key does not have one timer")

    def committing(change: Callable[[int], object]) -> Callable[[int], None]:
        return lambda number: timers.commit(change, [number])

    return {
        "move": committing(partial(timers.fire.after, DAY)),
        "list --key": list_key,
        "cancel": committing(timers.fire.cancel),
        "cancel none": committing(timers.fire.cancel),
        "set": committing(partial(timers.fire.after, DAY)),
    }


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.timers", description=__doc__)
    parser.add_argument("--samples", type=int, default=60, help="timers for the lateness")
    parser.add_argument("--timers", type=int, default=1_000, help="backlog for the rate")
    parser.add_argument("--rounds", type=int, default=3, help="measurements of each rate")
    parser.add_argument("--waiting", type=int, nargs="*", default=[100_000, 1_000_000])
    parser.add_argument("--keys", action="store_true", help="measure timers with a key instead")
    parser.add_argument("--burst", type=int, default=50_000, help="those that are due together")
    options = parser.parse_args()
    logging.disable()
    with Mongod() as server, pymongo.MongoClient(server.uri, tz_aware=True) as observer:
        if options.keys:
            report_commands(server.uri)
            report_burst(server.uri, observer, options.burst)
            report_keyed_costs(server.uri, observer, options.waiting)
            return
        report_lateness(server.uri, observer, options.samples)
        report_rates(server.uri, observer, options.timers, options.rounds)
        report_costs(server.uri, observer, options.waiting)


if __name__ == "__main__":
    main()
