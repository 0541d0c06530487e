"""`python -m tests.campaign.soak RECORDS`: many records through one client; exit 1 if anything grows with their number."""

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
from typing import Any

from pymongo import common
from pymongo.errors import AutoReconnect, DuplicateKeyError

from saferetry import App, MongoClient
from saferetry._demo.mongod import Mongod
from saferetry.errors import RetryRefusedError

_SAMPLES = 12
_CUT = {
    "failCommands": ["find", "insert", "update", "commitTransaction"],
    "closeConnection": True,
    "appName": "soak",
}
# How much more there may be in the last third than in the middle one. A session that has lost a reply is not used again.
_ALLOWED = {
    "MB": 8,
    "objects": 700,
    "of saferetry": 70,
    "threads": 2,
    "files": 2,
    "server's sessions": 8_200,
}


def run(records: int) -> dict[str, list[int]]:
    """Do the records, and return what there was at equal distances."""
    samples: dict[str, list[int]] = {name: [] for name in _ALLOWED}
    with Mongod() as mongod, mongod.direct() as admin:
        admin.admin.command(
            "configureFailPoint", "failCommand", mode={"activationProbability": 0.0005}, data=_CUT
        )
        client: Any = MongoClient(mongod.uri, appName="soak", heartbeatFrequencyMS=500)
        shop = client.shop
        shop.orders.create_index("order", unique=True)

        @App(f"soak {time.time_ns()}", client, database="shop").once(
            key="order", on_failure=lambda failure: "failed"
        )
        def handle(order: int) -> int:
            shop.orders.insert_one({"order": order})
            if order % 100 == 5:
                with contextlib.suppress(DuplicateKeyError):
                    shop.orders.insert_one({"order": order - 1})
            if order % 100 == 7:
                raise ValueError(order)
            return order

        def work(order: int) -> None:
            for _ in range(2 if order % 100 == 3 else 1):
                handle(order)
            if order % 10:
                return
            with contextlib.suppress(AutoReconnect, RetryRefusedError):  # remembered for a minute
                shop.counts.update_many({"_id": order % 64}, {"$inc": {"count": 1}})

        with ThreadPoolExecutor(8) as pool:
            for part in range(_SAMPLES):
                list(
                    pool.map(
                        work, range(records * part // _SAMPLES, records * (part + 1) // _SAMPLES)
                    )
                )
                found = (*_state(), admin.config.transactions.estimated_document_count())
                print(
                    records * (part + 1) // _SAMPLES,
                    *map("{}: {}".format, _ALLOWED, found),
                    sep=", ",
                    flush=True,
                )
                for values, value in zip(samples.values(), found, strict=True):
                    values.append(value)
        client.close()
    return samples


def _state() -> tuple[int, ...]:
    gc.collect()
    memory = (
        int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE") // 10**6
    )
    objects = gc.get_objects()
    ours = [each for each in objects if str(type(each).__module__).startswith("saferetry")]
    ours += [module for name, module in sys.modules.items() if name.startswith("saferetry")]
    held = [
        value
        for each in ours
        for value in getattr(each, "__dict__", {}).values()
        if isinstance(value, dict | list | set)
    ]
    files = len(list(Path("/proc/self/fd").iterdir()))
    return memory, len(objects), len(ours) + sum(map(len, held)), threading.active_count(), files


def soak(records: int) -> list[str]:
    """Do the records, and return what has grown since the middle third of the time."""
    began, third, samples = time.monotonic(), _SAMPLES // 3, run(records)
    grown = [
        name
        for name, each in samples.items()
        if min(each[-third:]) - min(each[third:-third]) > _ALLOWED[name]
    ]
    print(
        f"{records / (time.monotonic() - began):.0f} records a second; grown: {', '.join(grown) or 'nothing'}"
    )
    return grown


if __name__ == "__main__":
    logging.disable()
    common.MIN_HEARTBEAT_INTERVAL = (
        0.02  # a lost server is looked at again at once, as in the driver's own suite
    )
    sys.exit(1 if soak(int(sys.argv[1])) else 0)
