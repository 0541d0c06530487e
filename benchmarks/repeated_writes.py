"""Measure what an application's retry loop around a long multi-document write costs the server.

The write first runs once without a timeout. Each loop then tries it up to ten times, with a socket
timeout of a sixth of that time. The server's CPU time is counted until all copies have ended.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable
from contextlib import suppress
from typing import NamedTuple

import pymongo
from pymongo.collection import Collection
from pymongo.errors import NetworkTimeout

import saferetry
from saferetry._tools.lab.mongod import Mongod
from tests.support import CommandLog, wait_until_idle

TRIES = 10
APP_NAME = "repeated writes"
LOOPS = {"PyMongo's loop": pymongo.MongoClient, "saferetry's loop": saferetry.MongoClient}
WRITES: dict[str, Callable[[Collection], object]] = {
    "update_many": lambda rows: rows.update_many({"v": 0}, {"$set": {"v": 1}}),
    "delete_many": lambda rows: rows.delete_many({"v": 0}),
}


class Run(NamedTuple):
    has_returned: bool
    sends: int
    seconds: float
    server_cpu_seconds: float


def server_cpu_seconds(admin: pymongo.MongoClient) -> float:
    usage = admin.admin.command("serverStatus")["extra_info"]
    return (usage["user_time_us"] + usage["system_time_us"]) / 1e6


def measure(write: str, documents: int, client_class: type, socket_timeout: float) -> Run:
    """Run the loop on a new server, so that no variant pays for the one before it."""
    log = CommandLog()
    options = {"appName": APP_NAME, "socketTimeoutMS": int(1000 * socket_timeout)}
    with (
        Mongod() as mongod,
        pymongo.MongoClient(mongod.uri) as admin,
        client_class(mongod.uri, event_listeners=[log], **options) as client,
    ):
        admin.shop.rows.insert_many({"_id": number, "v": 0} for number in range(documents))
        cpu_before, started = server_cpu_seconds(admin), time.monotonic()
        result = None
        for _ in range(TRIES):
            with suppress(NetworkTimeout):
                result = WRITES[write](client.shop.rows)
                break
        wait_until_idle(admin, APP_NAME, timeout=1800)
        seconds, cpu = time.monotonic() - started, server_cpu_seconds(admin) - cpu_before
        assert admin.shop.rows.find_one({"v": 0}) is None
    return Run(result is not None, log.sends("update", "delete"), seconds, cpu)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--documents", type=int, default=200_000)
    documents = parser.parse_args().documents
    for write in WRITES:
        single = measure(write, documents, pymongo.MongoClient, 0)
        print(f"{write}: one call takes {single.server_cpu_seconds:.1f} s of the server's CPU")
        for name, client_class in LOOPS.items():
            run = measure(write, documents, client_class, single.seconds / 6)
            ratio = run.server_cpu_seconds / single.server_cpu_seconds
            outcome = "returns" if run.has_returned else "gives up"
            print(f"  {name} {outcome} after {run.sends} sends: {ratio:.2f} times that")


if __name__ == "__main__":
    main()
