"""Measure concurrent calls that all increment one document and insert another.

`@app.once` is compared with the same calls behind a lock, which never conflict, and with PyMongo's
`with_transaction`. That can take minutes, so it is stopped after a few seconds, and its figures
describe the calls that had succeeded by then.

Tasks all start at once and make one call each, and threads make eight calls each. Transactions are
counted by the server. `with_transaction` makes the same two writes without an idempotency record.
"""

from __future__ import annotations

import argparse
import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import nullcontext
from dataclasses import dataclass, field, replace
from functools import partial
from multiprocessing import get_context
from multiprocessing.synchronize import Barrier, Lock
from typing import Any
from uuid import uuid4

import pymongo
from pymongo.errors import PyMongoError

import saferetry
from benchmarks.relay import LOOPBACK, mongodb_uris

PROCESSES = 4
CALLS_PER_THREAD = 8
PLAIN_SECONDS = 4.0  # after which `with_transaction` is stopped

LOCKED = "behind a lock"
ONCE = "@app.once"
PLAIN = "with_transaction"

HOT = {"_id": 1}
INCREMENT = {"$inc": {"n": 1}}


@dataclass(frozen=True)
class Scenario:
    """Who calls at once. `shape` says when a thread's handler writes the hot document."""

    callers: int  # in each process
    are_tasks: bool = False  # each task makes one call
    processes: int = 1
    shape: str = "first"
    calls_per_thread: int = CALLS_PER_THREAD

    def __str__(self) -> str:
        text = f"{self.callers:,} {'tasks' if self.are_tasks else 'threads'}"
        if self.processes > 1:
            return f"{self.processes} processes of {text}"
        return text if self.shape == "first" else f"{text}, written {self.shape}"


SCENARIOS = (
    Scenario(400, are_tasks=True),
    Scenario(2_000, are_tasks=True),
    Scenario(32),
    Scenario(8, processes=PROCESSES),
    Scenario(32, shape="second"),
    Scenario(32, shape="after a read"),
)


class StoppedError(Exception):
    """The time for `with_transaction` is up."""


@dataclass
class Calls:
    """How the calls of one process ended. Times are monotonic, which processes share."""

    started: float = field(default_factory=time.monotonic)
    last_success: float = 0.0
    latencies: list[float] = field(default_factory=list)  # of the successes
    errors: list[str] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.last_success = self.started

    def check_time(self) -> None:
        if time.monotonic() - self.started > PLAIN_SECONDS:
            raise StoppedError

    def add(self, started: float, error: Exception | None) -> None:
        if error is None:
            self.last_success = time.monotonic()
            self.latencies.append(self.last_success - started)
        else:
            self.errors.append(type(error).__name__)


@dataclass(frozen=True)
class Result:
    """The figures of one variant in one scenario."""

    rate: float  # successes a second
    transactions: float  # for each success
    p99: float  # seconds
    failed: int
    stopped: int


class ProcessState:
    """What the calling processes share."""

    lock: Lock
    barrier: Barrier


_state = ProcessState()


def initialize_process(lock: Lock, barrier: Barrier) -> None:
    _state.lock = lock
    _state.barrier = barrier


def write(database: Any, shape: str, **session: Any) -> None:
    if shape == "after a read":
        database.totals.find_one(HOT, **session)
    if shape == "second":
        database.lines.insert_one({}, **session)
    database.totals.update_one(HOT, INCREMENT, **session)
    if shape != "second":
        database.lines.insert_one({}, **session)


async def write_async(database: Any, **session: Any) -> None:
    await database.totals.update_one(HOT, INCREMENT, **session)
    await database.lines.insert_one({}, **session)


def run_threads(uri: str, scenario: Scenario, variant: str) -> Calls:
    """Make this process's calls in threads."""
    client = (pymongo if variant == PLAIN else saferetry).MongoClient(uri)
    lock = _state.lock if variant == LOCKED else nullcontext()

    def handle(key: str) -> None:
        write(client.bench, scenario.shape)

    def callback(session: Any) -> None:
        calls.check_time()
        write(client.bench, scenario.shape, session=session)

    def with_transaction(_key: str) -> None:
        with client.start_session() as session:
            session.with_transaction(callback)

    def keep_calling(_thread: int) -> None:
        for _ in range(scenario.calls_per_thread):
            started, error = time.monotonic(), None
            try:
                with lock:
                    call(uuid4().hex)
            except (PyMongoError, StoppedError) as exc:
                error = exc
            calls.add(started, error)

    call = with_transaction if variant == PLAIN else decorate(client, handle)
    with client, ThreadPoolExecutor(scenario.callers) as pool:
        with _state.lock:  # so that warming up takes exactly one transaction
            calls = Calls()
            call(uuid4().hex)
        if scenario.processes > 1:
            _state.barrier.wait()
        calls = Calls()
        list(pool.map(keep_calling, range(scenario.callers)))
    return calls


async def run_tasks(uri: str, scenario: Scenario, variant: str) -> Calls:
    """Make all calls at once, each in a task."""
    client = (pymongo if variant == PLAIN else saferetry).AsyncMongoClient(uri)
    lock = asyncio.Lock() if variant == LOCKED else nullcontext()

    async def handle(key: str) -> None:
        await write_async(client.bench)

    async def callback(session: Any) -> None:
        calls.check_time()
        await write_async(client.bench, session=session)

    async def with_transaction(_key: str) -> None:
        async with client.start_session() as session:
            await session.with_transaction(callback)

    async def call_once() -> None:
        error = None
        try:
            async with lock:
                await call(uuid4().hex)
        except (PyMongoError, StoppedError) as exc:
            error = exc
        calls.add(calls.started, error)

    call = with_transaction if variant == PLAIN else decorate(client, handle)
    async with client:
        calls = Calls()
        await call(uuid4().hex)
        calls = Calls()
        await asyncio.gather(*(call_once() for _ in range(scenario.callers)))
    return calls


def decorate(client: Any, handle: Callable[[str], Awaitable[None] | None]) -> Callable[[str], Any]:
    """Decorate under a new name, because a process defines another handler for each run."""
    app = saferetry.App("bench", client, database="bench")
    return app.once(key="key", name=uuid4().hex)(handle)


def run_process(uri: str, scenario: Scenario, variant: str) -> Calls:
    """Make one call to warm up, and then this process's share of the scenario."""
    if scenario.are_tasks:
        return asyncio.run(run_tasks(uri, scenario, variant))
    return run_threads(uri, scenario, variant)


def measure(
    pool: ProcessPoolExecutor, admin: Any, uri: str, scenario: Scenario, variant: str
) -> Result:
    """Run a variant, and check that the document has counted exactly its successes."""

    def transactions_started() -> int:
        return admin.admin.command("serverStatus")["transactions"]["totalStarted"]

    admin.bench.totals.replace_one(HOT, {"n": 0}, upsert=True)
    warm_ups = scenario.processes
    before = transactions_started() + warm_ups
    run = partial(run_process, uri, scenario)
    processes = list(pool.map(run, [variant] * scenario.processes))
    latencies = sorted(latency for calls in processes for latency in calls.latencies)
    errors = [error for calls in processes for error in calls.errors]
    counted = admin.bench.totals.find_one(HOT)["n"] - warm_ups
    if counted != len(latencies):
        raise RuntimeError(f"{len(latencies)} calls succeeded, but the document counts {counted}")
    stopped = errors.count(StoppedError.__name__)
    if not latencies:
        return Result(0.0, math.inf, math.inf, len(errors) - stopped, stopped)
    started = min(calls.started for calls in processes)
    seconds = max(calls.last_success for calls in processes) - started
    return Result(
        rate=counted / (max(seconds, PLAIN_SECONDS) if stopped else seconds),
        transactions=(transactions_started() - before) / counted,
        p99=latencies[math.ceil(0.99 * counted) - 1],
        failed=len(errors) - stopped,
        stopped=stopped,
    )


def print_results(scenario: Scenario, results: dict[str, Result]) -> None:
    locked_rate = results[LOCKED].rate
    fair_turn = scenario.callers * scenario.processes / locked_rate
    for variant, result in results.items():
        print(
            f"{scenario if variant == LOCKED else ''!s:34}{variant:18}{result.rate:8.0f}"
            f"{result.rate / locked_rate:7.2f}{result.transactions:14.2f}"
            f"{result.p99 / fair_turn:7.2f}{result.failed:8}{result.stopped:9}",
            flush=True,
        )


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.contention", description=__doc__)
    parser.add_argument("--quick", action="store_true", help="make far fewer calls, to try it out")
    parser.add_argument("--loopback", action="store_true", help="leave out the delayed network")
    arguments = parser.parse_args()
    scenarios = SCENARIOS
    if arguments.quick:
        scenarios = tuple(
            replace(each, callers=each.callers // (40 if each.are_tasks else 2), calls_per_thread=2)
            for each in scenarios
        )
    print(
        "speed: relative to the lock. transactions: for each success. p99: latency over a fair\n"
        "turn, the time in which the lock serves every caller once. stopped: calls that\n"
        f"{PLAIN} had not finished after {PLAIN_SECONDS:g} s; its other figures omit them."
    )
    context = get_context("spawn")
    shared = (context.Lock(), context.Barrier(PROCESSES))
    with (
        mongodb_uris() as uris,
        pymongo.MongoClient(uris[LOOPBACK]) as admin,
        ProcessPoolExecutor(PROCESSES, context, initialize_process, shared) as pool,
    ):
        admin.bench.create_collection("lines")
        for network in (LOOPBACK,) if arguments.loopback else uris:
            print(f"\n{network:52} calls/s  speed  transactions    p99  failed  stopped")
            for scenario in scenarios:
                run = partial(measure, pool, admin, uris[network], scenario)
                print_results(scenario, {each: run(each) for each in (LOCKED, ONCE, PLAIN)})


if __name__ == "__main__":
    main()
