"""A loader's thread is a dataclass, so its hash changes with its fields."""

import os
import threading
from dataclasses import dataclass

from pymongo import UpdateOne
from pymongo.errors import BulkWriteError

from saferetry import MongoClient
from saferetry.errors import RetryRefusedError

totals = MongoClient(os.environ["MONGODB_URI"]).get_default_database().totals
totals.insert_one({"_id": "odd", "n": "not a number"})


@dataclass(unsafe_hash=True)  # a thread must have a hash when it starts
class Loader(threading.Thread):
    attempts: int = 0
    errors: list[str] | None = None

    def __post_init__(self):
        super().__init__()

    def load(self, *names):
        self.attempts += 1
        try:
            totals.bulk_write(
                [UpdateOne({"_id": name}, {"$inc": {"n": 1}}, upsert=True) for name in names]
            )
        except (BulkWriteError, RetryRefusedError) as exc:
            return type(exc).__name__
        return "done"

    def run(self):
        self.errors = [self.load("a", "odd"), self.load("a", "odd")]
        print(self.errors)
        print(self.load("b", "c"))


loader = Loader()
loader.start()
loader.join()
print(list(totals.find().sort("_id")))
