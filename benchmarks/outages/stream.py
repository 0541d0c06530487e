"""A service that starts calls at a steady rate, whatever becomes of the earlier ones.

Each call increments a document of its own with an upsert. The load is the number of commands and
new connections a second in the last third of the fault. Run this on an idle machine, because a
client that lacks CPU time sends fewer retries.
"""

from __future__ import annotations

import argparse
import asyncio
import logging
import socket
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from typing import Any
from uuid import uuid4

import pymongo

import saferetry
from benchmarks.outages.load import DECORATED, VARIANTS, Load, client_class_for
from saferetry._tools.lab.mongod import Mongod
from tests.support import eventually
from tests.support.driving import done
from tests.support.failpoints import fail_command

SECONDS = 15.0
SOCKET_TIMEOUT_MS = 10_000
SLOW_WRITE_MS = 200
MAX_CONNECTIONS = 200  # enough for a full pool
EXCEEDED_TIME_LIMIT = 262
INGRESS_REQUEST_RATE_LIMIT_EXCEEDED = 462

Admin = pymongo.MongoClient
Fault = Callable[[Admin, str], AbstractContextManager[object]]  # also gets the client's appName


@contextmanager
def connection_limit(admin: Admin, _name: str) -> Iterator[None]:
    """Occupy every connection that the server has left, so that it closes each new one at once."""
    with ExitStack() as stack:
        for _ in range(MAX_CONNECTIONS + 1):
            last = stack.enter_context(socket.create_connection(admin.address, timeout=30))
        last.recv(1)  # returns once the server has closed it
        yield


@contextmanager
def stepped_down(admin: Admin, _name: str) -> Iterator[None]:
    admin.admin.command("replSetStepDown", 600, force=True)
    yield
    admin.admin.command("replSetFreeze", 0)
    eventually(lambda: admin.admin.command("hello")["isWritablePrimary"])


def failing(command: str, **data: object) -> Fault:
    return lambda admin, name: fail_command(admin, app_name=name, commands=[command], **data)


@dataclass(frozen=True)
class Scenario:
    """A fault, and the service that meets it.

    Attributes:
        has_slow_writes: whether each write takes long, also after the fault.
    """

    fault: Fault
    options: dict[str, object] = field(default_factory=dict)
    collections: int = 1
    has_slow_writes: bool = False


REJECTION = {"errorCode": EXCEEDED_TIME_LIMIT, "errorLabels": ["RetryableWriteError"]}
NOT_REPLICATED = {
    "writeConcernError": {"code": EXCEEDED_TIME_LIMIT, "errmsg": "operation exceeded time limit"},
    "errorLabels": ["RetryableWriteError"],
}
OVERLOAD = {
    "errorCode": INGRESS_REQUEST_RATE_LIMIT_EXCEEDED,
    "errorLabels": ["SystemOverloadedError", "RetryableError"],
}
SCENARIOS = {
    "max-conns": Scenario(connection_limit, has_slow_writes=True),
    "max-conns-30": Scenario(connection_limit, collections=30, has_slow_writes=True),
    "secondary": Scenario(stepped_down, {"directConnection": True}),
    "rejected": Scenario(failing("update", **REJECTION)),
    "timeoutMS": Scenario(failing("update", **REJECTION), {"timeoutMS": 20_000}),
    "commit": Scenario(failing("commitTransaction", **NOT_REPLICATED)),
    "open-commit": Scenario(failing("commitTransaction", **REJECTION)),
    "no-primary": Scenario(stepped_down),
    "closed": Scenario(failing("update", closeConnection=True)),
    "overload": Scenario(failing("update", **OVERLOAD)),
}
HEADER = f"{'':26}{'load':>7}{'failed':>8}{'twice':>7}{'CPU':>6}{'backlog, s':>12}"


class Service:
    """The calls of one variant, in tasks or threads."""

    def __init__(self, client: Any, variant: str, collections: int, threads: int) -> None:
        database = client[client.options.pool_options.appname]
        self._collections = [database[f"counts{number}"] for number in range(collections)]
        self._threads = ThreadPoolExecutor(threads) if threads else None
        self._call = self._new_function()
        if variant == DECORATED:
            app = saferetry.App("bench", client, database=database.name)
            self._call = app.once(key="number")(self._call)

    def _new_function(self) -> Callable[[int], Any]:
        def upsert(number: int) -> Any:
            collection = self._collections[number % len(self._collections)]
            return collection.update_one({"_id": number}, {"$inc": {"n": 1}}, upsert=True)

        def in_thread(number: int) -> None:
            upsert(number)

        async def in_task(number: int) -> None:
            await upsert(number)

        return in_thread if self._threads else in_task

    def start(self, number: int) -> asyncio.Future[Any]:
        if self._threads:
            return asyncio.wrap_future(self._threads.submit(self._call, number))
        return asyncio.ensure_future(self._call(number))

    async def start_steadily(self, numbers: range, rate: int) -> list[asyncio.Future[Any]]:
        started = time.perf_counter()
        calls = []
        for count, number in enumerate(numbers, 1):
            calls.append(self.start(number))
            await asyncio.sleep(started + count / rate - time.perf_counter())
        return calls

    def close(self) -> None:
        if self._threads:
            self._threads.shutdown()


async def measure(
    server: Mongod, scenario: Scenario, variant: str, options: argparse.Namespace
) -> str:
    """Run one variant through one fault, and return its row."""
    name = uuid4().hex
    load = Load()
    client_class = client_class_for(variant, has_threads=bool(options.threads))
    client = client_class(
        server.uri,
        appName=name,
        event_listeners=[load],
        socketTimeoutMS=SOCKET_TIMEOUT_MS,
        **scenario.options,
    )
    service = Service(client, variant, scenario.collections, options.threads)
    start_steadily = partial(service.start_steadily, rate=options.rate)
    count = int(options.seconds * options.rate)
    last_third = count * 2 // 3
    with server.direct() as admin, ExitStack() as stack:
        for number in range(
            count, count + scenario.collections
        ):  # one at a time, on one connection
            await service.start(number)
        if scenario.has_slow_writes:
            slow = failing("update", blockConnection=True, blockTimeMS=SLOW_WRITE_MS)
            stack.enter_context(slow(admin, name))
        with scenario.fault(admin, name):
            calls = await start_steadily(range(last_third))
            load.take()
            cpu_started, started = time.process_time(), time.perf_counter()
            calls += await start_steadily(range(last_third, count))
            seen = load.take()
            seconds = time.perf_counter() - started
            cpu = (time.process_time() - cpu_started) / seconds
        recovered = time.perf_counter()
        outcomes = await asyncio.gather(*calls, return_exceptions=True)
        backlog = time.perf_counter() - recovered
        service.close()
        await done(client.close())
        collections = [admin[name][f"counts{number}"] for number in range(scenario.collections)]
        twice = sum(each.count_documents({"n": {"$gt": 1}}) for each in collections)
        admin.drop_database(name)
    failed = sum(isinstance(outcome, Exception) for outcome in outcomes)
    rate = (seen["commands"] + seen["connections"]) / seconds
    return f"{rate:7.0f}{failed:8}{twice:7}{cpu:6.0%}{backlog:12.1f}"


async def print_rows(options: argparse.Namespace) -> None:
    logging.getLogger("saferetry").setLevel(logging.ERROR)
    print(HEADER)
    with Mongod(extra_args=["--maxConns", str(MAX_CONNECTIONS)]) as server:
        for name in options.scenario or SCENARIOS:
            for variant in options.variant or VARIANTS:
                row = await measure(server, SCENARIOS[name], variant, options)
                print(f"{name:14}{variant:12}{row}", flush=True)
