"""Many concurrent calls, which a fault catches all at once.

Each call makes two inserts and waits between them until the fault has begun, so that the fault
catches every call halfway. Commands are counted from then on. Without a fault a call would send
one more, or three if it is decorated. The first row has no fault: it counts all commands of a new
client's first calls.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import threading
import time
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from uuid import uuid4

import pymongo

import saferetry
from benchmarks.outages.load import DECORATED, VARIANTS, Load, client_class_for
from saferetry._base import log_limit
from saferetry._tools.lab.mongod import Mongod
from tests.support.driving import done
from tests.support.failpoints import fail_command

SECONDS = 2.0
SOCKET_TIMEOUT_MS = 1_000
SMALL_POOL = 10
RAMP = 5  # calls that make their first insert at a time, so that no pool is exhausted yet


class Calls:
    """Concurrent calls of one variant, in tasks or threads, that wait halfway for `proceed`."""

    def __init__(self, client: Any, variant: str, threads: int) -> None:
        self.client = client
        self._orders = client[client.options.pool_options.appname].orders
        self._threads = ThreadPoolExecutor(threads) if threads else None
        self._gate = threading.Event() if threads else asyncio.Event()
        self._halfway: set[int] = set()
        self._running: list[asyncio.Future[Any]] = []
        self._call = self._new_function()
        if variant == DECORATED:
            app = saferetry.App("bench", client, database=self._orders.database.name)
            self._call = app.once(key="number")(self._call)

    def _new_function(self) -> Callable[[int], Any]:
        def in_thread(number: int) -> None:
            self._orders.insert_one({"order": number})
            self._halfway.add(number)
            self._gate.wait()
            self._orders.insert_one({"order": number})

        async def in_task(number: int) -> None:
            await self._orders.insert_one({"order": number})
            self._halfway.add(number)
            await self._gate.wait()
            await self._orders.insert_one({"order": number})

        return in_thread if self._threads else in_task

    def start(self, number: int) -> None:
        if self._threads:
            call = asyncio.wrap_future(self._threads.submit(self._call, number))
        else:
            call = asyncio.ensure_future(self._call(number))
        call.add_done_callback(lambda _: self._halfway.add(number))
        self._running.append(call)

    async def bring_halfway(self, count: int) -> None:
        for number in range(count):
            self.start(number)
            while number + 1 - len(self._halfway) >= (RAMP if number + 1 < count else 1):
                await asyncio.sleep(0.001)

    def proceed(self) -> None:
        self._gate.set()

    async def count_failures(self) -> int:
        """Wait for all calls."""
        outcomes = await asyncio.gather(*self._running, return_exceptions=True)
        if self._threads:
            self._threads.shutdown()
        return sum(isinstance(outcome, Exception) for outcome in outcomes)

    def ping(self) -> Awaitable[Any]:
        ping = partial(self.client.admin.command, "ping")
        return asyncio.to_thread(ping) if self._threads else ping()


Admin = pymongo.MongoClient
Fault = Callable[[Admin, Calls, float], AbstractAsyncContextManager[None]]


@asynccontextmanager
async def no_primary(admin: Admin, _calls: Calls, _seconds: float) -> AsyncIterator[None]:
    """Step the only member down, which aborts all transactions, and elect it again."""
    admin.admin.command("replSetStepDown", 600, force=True)
    yield
    admin.admin.command("replSetFreeze", 0)
    while not admin.admin.command("hello")["isWritablePrimary"]:
        await asyncio.sleep(0.01)


@asynccontextmanager
async def stalled_writes(admin: Admin, calls: Calls, _seconds: float) -> AsyncIterator[None]:
    """Hold every insert inside the server, where `maxTimeMS` and `killSessions` can end it."""
    data = {"nss": f"{calls.client.options.pool_options.appname}.orders"}
    configure = partial(admin.admin.command, "configureFailPoint", "hangDuringBatchInsert")
    configure(mode="alwaysOn", data={**data, "shouldCheckForInterrupt": True})
    yield
    configure(mode="off")


@asynccontextmanager
async def locked_server(admin: Admin, _calls: Calls, _seconds: float) -> AsyncIterator[None]:
    """Lock the server for a backup. Writes wait, whereas those of a transaction are rejected."""
    # The lock would wait for the open transactions.
    sessions = [{"$currentOp": {}}, {"$match": {"type": "idleSession"}}]
    if open_ones := [{"id": each["lsid"]["id"]} for each in admin.admin.aggregate(sessions)]:
        admin.admin.command("killSessions", open_ones)
    admin.admin.command("fsync", lock=True)
    yield
    admin.admin.command("fsyncUnlock")


@asynccontextmanager
async def busy_pool(admin: Admin, calls: Calls, seconds: float) -> AsyncIterator[None]:
    """Occupy every connection of a small pool with a slow command."""
    name = calls.client.options.pool_options.appname
    block = {"blockConnection": True, "blockTimeMS": int(seconds * 1000) + 500}
    with fail_command(admin, app_name=name, commands=["ping"], **block):
        pings = asyncio.gather(*(calls.ping() for _ in range(SMALL_POOL)), return_exceptions=True)
        await asyncio.sleep(0.1)
        yield
        await pings


@dataclass(frozen=True)
class Scenario:
    """A fault, and the options of the client that meets it."""

    fault: Fault | None
    options: dict[str, int] = field(default_factory=dict)


SCENARIOS = {
    "start": Scenario(None),
    "failover": Scenario(no_primary),
    "stall": Scenario(stalled_writes, {"socketTimeoutMS": SOCKET_TIMEOUT_MS}),
    "lock": Scenario(locked_server),
    "pool": Scenario(busy_pool, {"maxPoolSize": SMALL_POOL}),
    "pool-timeout": Scenario(busy_pool, {"maxPoolSize": SMALL_POOL, "waitQueueTimeoutMS": 200}),
}
HEADER = (
    f"{'':26}{'':7}{'commands a call':>16}{'new':>7}{'copies':>8}{'':9}{'CPU':>7}{'recovery':>9}\n"
    f"{'':26}{'failed':>7}{'during':>9}{'after':>7}{'conns':>7}{'running':>8}{'warnings':>9}"
    f"{'during':>7}{'seconds':>9}  other commands"
)
OTHER_COMMANDS = (
    *("abortTransaction", "killSessions", "$currentOp", "linearizable"),
    *("listIndexes", "createIndexes"),
)


def running_commands(admin: Admin, app_name: str) -> int:
    match = {"appName": app_name, "active": True, "op": "insert"}
    return len(admin.admin.aggregate([{"$currentOp": {}}, {"$match": match}]).to_list())


async def measure(
    server: Mongod, scenario: Scenario, variant: str, options: argparse.Namespace
) -> str:
    """Run one variant through one fault, and return its row."""
    name = uuid4().hex
    load = Load()
    client_class = client_class_for(variant, has_threads=bool(options.threads))
    client = client_class(server.uri, appName=name, event_listeners=[load], **scenario.options)
    count = options.threads or options.tasks
    calls = Calls(client, variant, options.threads)
    logging.getLogger("saferetry").addHandler(load)
    log_limit.OVERDUE_CALLS.reset()
    log_limit.TRANSIENT_FAILURES.reset()
    with server.direct() as admin:
        admin[name].create_collection("orders")
        during, running, cpu = Counter[str](), 0, 0.0
        if scenario.fault is None:
            calls.proceed()
            for number in range(count):
                calls.start(number)
        else:
            await calls.bring_halfway(count)
            load.take()
            async with scenario.fault(admin, calls, options.seconds):
                calls.proceed()
                # The first half also has the work that the calls would do without a fault.
                await asyncio.sleep(options.seconds / 2)
                cpu_started, started = time.process_time(), time.perf_counter()
                await asyncio.sleep(options.seconds / 2)
                cpu = (time.process_time() - cpu_started) / (time.perf_counter() - started)
                running = running_commands(admin, name)
                during = load.take()
        recovered = time.perf_counter()
        failed = await calls.count_failures()
        recovery = time.perf_counter() - recovered
        after = load.take()
        await done(client.close())
        admin.drop_database(name)
    logging.getLogger("saferetry").removeHandler(load)
    total = during + after
    others = ", ".join(f"{total[name]:,} {name}" for name in OTHER_COMMANDS if total[name])
    return (
        f"{failed:7}{during['commands'] / count:9.2f}{after['commands'] / count:7.2f}"
        f"{total['connections']:7}{running:8}{total['warnings']:9}{cpu:7.0%}{recovery:9.1f}"
        f"  {others}"
    )


async def print_rows(options: argparse.Namespace) -> None:
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(SMALL_POOL))
    print(HEADER)
    with Mongod() as server:
        for name in options.scenario or SCENARIOS:
            for variant in options.variant or VARIANTS:
                row = await measure(server, SCENARIOS[name], variant, options)
                print(f"{name:14}{variant:12}{row}", flush=True)
