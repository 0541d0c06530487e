"""Measure timers: their lateness, their rate, and what many waiting ones cost everything else.

The lateness runs from a timer's stored due time until its function begins, on an idle worker.
For the rate, a worker finds a backlog of due timers, each of which inserts one document. The
variants alternate, and their data is checked. The waiting timers are copies of a real one, with
due times spread over a day. A scrape is both samples that a worker takes for its gauges, and
`status` is what that command reads, without the start of Python.
"""

import argparse
import datetime as dt
import logging
import random
import statistics
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from itertools import batched, product
from typing import Any

import pymongo
from bson import Timestamp
from pymongo.database import Database

import saferetry
from saferetry import App
from saferetry._base.steps import run
from saferetry._health.gauges import Sampler
from saferetry._health.model import Release
from saferetry._inspection.status import read_report
from saferetry._lab.mongod import Mongod
from saferetry._outbox.calls.queue import CallQueue
from saferetry._registry import registry_of
from saferetry._runtime.blocking import step_runner_for
from saferetry._runtime.supervisor import Supervisor
from tests.support import eventually, random_name
from tests.support.profiler import profiled

DAY = 86_400
FILL_BATCH = 10_000
TIMEOUT = 300.0  # seconds


@contextmanager
def open_app(uri: str, name: str, kind: type = saferetry.MongoClient) -> Iterator[App]:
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

    app.timer(name="fire")(fire if kind is saferetry.MongoClient else fire_async)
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
            eventually(
                lambda: running.done() or not database.saferetry_outbox.find_one(), TIMEOUT, 0.2
            )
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


def report_costs(uri: str, observer: pymongo.MongoClient, sizes: list[int]) -> None:
    database = observer[random_name("waiting")]
    set_timers(uri, database.name, [DAY])
    timer = database.saferetry_outbox.find_one({}, {"_id": False})
    print(f"\n{'waiting':>10}  {'operation':12}{'ms':>10}{'keys':>12}{'documents':>12}")
    with open_app(uri, database.name) as app:
        for size in [1, *sorted(sizes)]:
            add_waiting(database, timer, size - database.saferetry_outbox.count_documents({}))
            eventually(lambda size=size: app.backlog()["scheduled"] == size, TIMEOUT)
            for name, operation in operations_of(app).items():
                median = statistics.median(milliseconds_of(operation) for _ in range(9))
                with profiled(database, "timers") as commands:
                    operation()
                keys = sum(each["keysExamined"] for each in commands)
                documents = sum(each["docsExamined"] for each in commands)
                print(f"{size:10,}  {name:12}{median:10.1f}{keys:12,}{documents:12,}", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.timers", description=__doc__)
    parser.add_argument("--samples", type=int, default=60, help="timers for the lateness")
    parser.add_argument("--timers", type=int, default=1_000, help="backlog for the rate")
    parser.add_argument("--rounds", type=int, default=3, help="measurements of each rate")
    parser.add_argument("--waiting", type=int, nargs="*", default=[100_000, 1_000_000])
    options = parser.parse_args()
    logging.disable()
    with Mongod() as server, pymongo.MongoClient(server.uri, tz_aware=True) as observer:
        report_lateness(server.uri, observer, options.samples)
        report_rates(server.uri, observer, options.timers, options.rounds)
        report_costs(server.uri, observer, options.waiting)


if __name__ == "__main__":
    main()
