"""Measure how an idempotent call's time and memory grow with ten times the work.

A factor of about 10 or less means linear growth. Memory is the peak of Python's allocations during
the call, measured separately because tracing slows the call down.
"""

from __future__ import annotations

import statistics
import time
import tracemalloc
from collections.abc import Callable
from functools import partial
from uuid import uuid4

from saferetry import App, MongoClient
from saferetry._lab.mongod import Mongod

ROUNDS = 5
GROWTH = 10
STATEMENTS = 300
ARGUMENT_ITEMS = 3_000

Call = Callable[[str], object]  # called with a new idempotency key


def seconds_of(call: Call) -> float:
    started = time.perf_counter()
    call(uuid4().hex)
    return time.perf_counter() - started


def peak_bytes_of(call: Call) -> int:
    tracemalloc.start()
    call(uuid4().hex)
    _, peak = tracemalloc.get_traced_memory()
    tracemalloc.stop()
    return peak


def print_growth(unit: str, size: int, call_of_size: Callable[[int], Call]) -> None:
    small = call_of_size(size)
    large = call_of_size(GROWTH * size)
    seconds_of(small)  # warms up
    time_factor = statistics.median(seconds_of(large) / seconds_of(small) for _ in range(ROUNDS))
    memory_factor = peak_bytes_of(large) / peak_bytes_of(small)
    label = f"{size:,} to {GROWTH * size:,} {unit}"
    print(f"{label:40}{time_factor:8.1f}{memory_factor:8.1f}")


def order_lines(count: int) -> list[dict]:
    return [{"item": f"item {number}", "quantity": number} for number in range(count)]


def main() -> None:
    with Mongod() as server, MongoClient(server.uri) as client:
        app = App("bench", client, database="bench")

        @app.once(key="key")
        def insert_each(key: str, count: int) -> None:
            for number in range(count):
                client.bench.lines.insert_one({"order": key, "number": number})

        @app.once(key="key")
        def count_lines(key: str, lines: list[dict]) -> None:
            client.bench.orders.insert_one({"_id": key, "lines": len(lines)})

        print(f"{'growth factor':40}{'time':>8}{'memory':>8}")
        print_growth("statements", STATEMENTS, lambda size: partial(insert_each, count=size))
        print_growth(
            "dicts in an argument",
            ARGUMENT_ITEMS,
            lambda size: partial(count_lines, lines=order_lines(size)),
        )


if __name__ == "__main__":
    main()
