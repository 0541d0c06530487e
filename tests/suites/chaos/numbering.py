"""The workload of `tests.worker.consumer.worker`, which numbers each partition's messages."""

from __future__ import annotations

import json
import sys
from collections import Counter
from dataclasses import asdict
from pathlib import Path
from typing import Any

from pymongo import MongoClient
from pymongo.read_concern import ReadConcern

from tests.suites.chaos.harness import Damage
from tests.suites.chaos.modes import BUFFERED, HAS_BUFFERED
from tests.support import random_name
from tests.support.sessions import find_transactions
from tests.worker.consumer.worker import Job


class Numbering:
    """A `Workload` that goes from a topic to MongoDB.

    Args:
        mode: One of the worker's `MODES`.
        kafka: The consumers' librdkafka settings.
        uri: The consumers' connection string, which must have a query part.
        client: A plain client, for inspecting the effects.
        folder: Where the consumers report their partitions.
    """

    worker = "tests.worker.consumer.worker"

    def __init__(
        self, mode: str, kafka: dict[str, Any], uri: str, client: MongoClient[Any], folder: Path
    ) -> None:
        self.name = random_name("chaos")
        self._mode = mode
        self._kafka = kafka
        self._uri = uri
        self._folder = folder
        self._database = client.get_database(self.name, read_concern=ReadConcern("majority"))
        for collection in ("counters", "effects"):
            self._database.create_collection(collection)

    def command(self, member: str) -> list[str]:
        uri = f"{self._uri}&appName={member}"
        job = Job(self._mode, self.name, uri, self._kafka, str(self._folder / member))
        return [sys.executable, "-m", self.worker, json.dumps(asdict(job))]

    def assignment(self, member: str) -> list[int]:
        report = self._folder / member
        return json.loads(report.read_text()) if report.exists() else []

    def is_mid_transaction(self, member: str) -> bool:
        # Only idle sessions count, because an active one may be committing.
        return bool(find_transactions(self._database.client, type="idleSession", appName=member))

    def progress(self) -> Counter[int]:
        return Counter({each["_id"]: each["count"] for each in self._database.counters.find()})

    def verify(self, produced: Counter[int]) -> Damage:
        effects = self._database.effects.find().to_list()
        found = Counter((effect["partition"], effect["offset"]) for effect in effects)
        expected = Counter(
            (partition, offset) for partition, count in produced.items() for offset in range(count)
        )
        # An effect has no number if the server has checked its order.
        misplaced = sum(each["offset"] != each["number"] for each in effects if "number" in each)
        misplaced += sum(each.get("misplaced", 0) for each in self._database.counters.find())
        return Damage(
            missing=(expected - found).total(),
            doubled=found.total() - len(found),
            out_of_order=misplaced,
        )

    def omissions(self) -> list[str]:
        if self._mode == BUFFERED and not (self._folder / HAS_BUFFERED).exists():
            return ["no batch has held the writes of several messages"]
        return []
