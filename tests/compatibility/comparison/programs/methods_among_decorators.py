"""Methods whose object counts as an argument, or has another database in a true repeat."""

import functools
import os
from dataclasses import dataclass

from saferetry import App, MongoClient

client = MongoClient(os.environ["MONGODB_URI"])
app = App(os.environ["TOPIC"], client)


def timed(function):
    @functools.wraps(function)
    def wrapper(*args):
        return function(*args)

    return wrapper


@dataclass
class Rule:
    percent: int

    @timed
    @app.once(key="order")
    def apply(self, order):
        return self.percent


class Discount(Rule): ...


class Ledger:
    def __init__(self, month):
        self.archive = client[f"archive_{month}"]

    @app.once(key="order", same=("cents",))
    def book(self, order, cents):
        return self.archive.name


print(Discount(5).apply(7), Ledger("may").book(7, 30), Ledger("june").book(7, 30))
print(sorted(client.get_database().saferetry_records.distinct("_id.handler")))
