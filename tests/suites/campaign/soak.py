"""A leak test: many idempotent calls through one client, with occasional network errors.

`python -m tests.suites.campaign.soak CALLS` exits with status 1 if the use of any resource keeps
growing.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from pymongo import common
from pymongo.errors import AutoReconnect, DuplicateKeyError

from saferetry import App, MongoClient
from saferetry._engine.transaction import queues
from saferetry._tools.lab.mongod import Mongod
from saferetry.errors import RetryRefusedError

_SAMPLES = 12
_CLOSE_CONNECTION = {
    "failCommands": ["find", "insert", "update", "commitTransaction"],
    "closeConnection": True,
    "appName": "soak",
}
# How far each metric may grow from the middle third of the run to the last third.
_ALLOWED_GROWTH = {
    "memory (MB)": 8,
    "objects": 700,
    "saferetry objects": 70,
    "threads": 2,
    "file descriptors": 2,
    "server sessions": 8_200,  # a session is discarded after a network error
}


def _run_and_sample(calls: int) -> list[dict[str, int]]:
    """Make the calls, and return the resource usage at equal intervals."""
    samples = []
    with Mongod() as mongod, mongod.direct() as admin:
        admin.admin.command(
            "configureFailPoint",
            "failCommand",
            mode={"activationProbability": 0.0005},
            data=_CLOSE_CONNECTION,
        )
        client = MongoClient(mongod.uri, appName="soak", heartbeatFrequencyMS=500)
        shop = client.shop
        shop.orders.create_index("order", unique=True)
        app = App(f"soak {time.time_ns()}", client, database="shop")

        @app.once(key="order", on_failure=lambda failure: "failed")
        def handle(order: int) -> int:
            shop.orders.insert_one({"order": order})
            if order % 100 == 5:
                with contextlib.suppress(DuplicateKeyError):
                    shop.orders.insert_one({"order": order - 1})
            if order % 100 == 7:
                raise ValueError(order)
            return order

        def process_order(order: int) -> None:
            handle(order)
            if order % 100 == 3:
                handle(order)  # a duplicate delivery
            if order % 10 == 0:
                # The client remembers a multi-document write with an unknown outcome for a minute.
                with contextlib.suppress(AutoReconnect, RetryRefusedError):
                    shop.counts.update_many({"slot": order % 64}, {"$inc": {"count": 1}})

        with ThreadPoolExecutor(8) as pool:
            for index in range(_SAMPLES):
                start = calls * index // _SAMPLES
                stop = calls * (index + 1) // _SAMPLES
                list(pool.map(process_order, range(start, stop)))
                sample = _measure_process()
                sample["server sessions"] = admin.config.transactions.estimated_document_count()
                samples.append(sample)
                metrics = ", ".join(f"{name}: {value}" for name, value in sample.items())
                print(f"{stop} calls, {metrics}", flush=True)
        client.close()
    return samples


def _measure_process() -> dict[str, int]:
    gc.collect()
    resident_pages = int(Path("/proc/self/statm").read_text().split()[1])
    objects = gc.get_objects()
    return {
        "memory (MB)": resident_pages * os.sysconf("SC_PAGE_SIZE") // 10**6,
        "objects": len(objects),
        "saferetry objects": _count_saferetry_objects(objects),
        "threads": threading.active_count(),
        "file descriptors": len(list(Path("/proc/self/fd").iterdir())),
    }


def _count_saferetry_objects(objects: list[object]) -> int:
    """Count saferetry's instances and modules, plus the items in the containers that they hold."""
    owners = [obj for obj in objects if str(type(obj).__module__).startswith("saferetry")]
    owners += [module for name, module in sys.modules.items() if name.startswith("saferetry")]
    containers = [
        value
        for owner in owners
        for value in getattr(owner, "__dict__", {}).values()
        if isinstance(value, dict | list | set)
    ]
    return len(owners) + sum(map(len, containers))


def soak(calls: int) -> list[str]:
    """Run the leak test, and return the names of the metrics that grew more than is allowed."""
    started = time.monotonic()
    samples = _run_and_sample(calls)
    third = _SAMPLES // 3
    leaks = []
    for name, allowed in _ALLOWED_GROWTH.items():
        middle = [sample[name] for sample in samples[third:-third]]
        last = [sample[name] for sample in samples[-third:]]
        # A leak raises both. One sample may be low, after a network error has cleared the pool.
        if min(last) - min(middle) > allowed and max(last) - max(middle) > allowed:
            leaks.append(name)
    rate = calls / (time.monotonic() - started)
    print(f"{rate:.0f} calls per second; leaks: {', '.join(leaks) or 'none'}")
    return leaks


if __name__ == "__main__":
    logging.disable()
    # Rediscover the server quickly after a network error, as PyMongo's own tests do.
    common.MIN_HEARTBEAT_INTERVAL = 0.02
    # About one call in 700 adds a backoff level. A table that is still filling looks like a leak,
    # so this one must reach its limit within the first third of the run.
    queues._MAX_LEVELS = 20
    sys.exit(1 if soak(int(sys.argv[1])) else 0)
