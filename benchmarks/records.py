"""Measure the disk space of the idempotency records that a consumer loop's polls leave.

It passes 100,000 messages to `@app.once()` in polls of 500. After a checkpoint, it divides the size
of the collection's and the indexes' files by the number of records.
"""

from __future__ import annotations

import argparse

from saferetry import App, MongoClient
from saferetry._tools.lab.mongod import Mongod
from saferetry.testing import make_message

POLL_SIZE = 500
PARTITIONS = 4


def consume(client: MongoClient, polls: int) -> None:
    @App("billing", client, database="bench").once()
    def credit(messages: list[object]) -> None:
        client.bench.totals.update_one({}, {"$inc": {"messages": len(messages)}}, upsert=True)

    for poll in range(polls):
        offsets = range(poll * POLL_SIZE, (poll + 1) * POLL_SIZE)
        partition = poll % PARTITIONS
        credit([make_message(str(each), partition=partition, offset=each) for each in offsets])


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.records", description=__doc__)
    parser.add_argument("--polls", type=int, default=200, help=f"of {POLL_SIZE} messages each")
    options = parser.parse_args()
    with Mongod() as server, MongoClient(server.uri, socketTimeoutMS=60_000) as client:
        consume(client, options.polls)
        client.admin.command("fsync")  # the files have their size only after a checkpoint
        (result,) = client.bench.saferetry_records.aggregate([{"$collStats": {"storageStats": {}}}])
    statistics = result["storageStats"]
    size = statistics["totalSize"] / statistics["count"]
    print(f"{statistics['count']:,} records take {size:.0f} bytes each on disk, with their indexes")


if __name__ == "__main__":
    main()
