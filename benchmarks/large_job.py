"""Measure the manual's large job beside one plain `update_many` of the same documents.

Both are whole programs, taken from the page, so their times include Python's start and the job's
scan for its ranges. They alternate on one collection, whose prices are checked at the end.
"""

import argparse
import statistics
import subprocess
import sys
import time

import pymongo
from bson import ObjectId

from saferetry._tools.lab.mongod import Mongod
from tests.project.price_job import PLAIN, RECIPE

PROGRAMS = {"update_many": PLAIN, "job": RECIPE}


def seconds_of(source: str, port: int, name: str) -> float:
    source = source.replace("localhost:27017", f"127.0.0.1:{port}")
    # The plain write must not fail for its length.
    source = source.replace("socketTimeoutMS=10000", "socketTimeoutMS=600000")
    started = time.monotonic()
    subprocess.run([sys.executable, "-c", source, name, "1"], stdout=subprocess.DEVNULL, check=True)
    return time.monotonic() - started


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.large_job", description=__doc__)
    parser.add_argument("--documents", type=int, default=200_000)
    parser.add_argument("--rounds", type=int, default=5)
    options = parser.parse_args()
    seconds: dict[str, list[float]] = {name: [] for name in PROGRAMS}
    with Mongod() as server, pymongo.MongoClient(server.uri) as admin:
        products = admin.shop.products
        products.insert_many(
            {"_id": ObjectId(), "name": f"product {number}", "text": "x" * 200, "cents": 0}
            for number in range(options.documents)
        )
        for number in range(options.rounds):
            for name in sorted(PROGRAMS, reverse=bool(number % 2)):
                seconds[name].append(seconds_of(PROGRAMS[name], server.port, f"round {number}"))
        assert products.distinct("cents") == [2 * options.rounds]
    for name, times in seconds.items():
        print(f"{name}: {statistics.median(times):.2f} s for {options.documents:,} documents")
    ratios = [plain / job for plain, job in zip(*seconds.values(), strict=True)]
    print(
        f"The job's speed over update_many's: {statistics.median(ratios):.2f} "
        f"({min(ratios):.2f} to {max(ratios):.2f})"
    )


if __name__ == "__main__":
    main()
