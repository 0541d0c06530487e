"""What the Kafka benchmarks' consumers do with a message, and the data that must result."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any

from confluent_kafka import Message
from pymongo import ReplaceOne, UpdateOne
from pymongo.database import Database

PARTITIONS = 4
# A multiple of the partitions, so that each item belongs to one of them, as with a message key.
_ITEMS = 1_000

Document = dict[str, Any]


@dataclass(frozen=True)
class Workload:
    """The writes for a message. Each workload stores the message's order in `orders`.

    Attributes:
        name: Describes the writes.
        store: Writes one message.
        store_many: Writes a list of messages, with one bulk write for each collection.
        expected: Returns the documents of each collection after these orders, sorted by `_id`.
    """

    name: str
    store: Callable[[Database, Message], None]
    store_many: Callable[[Database, list[Message]], None]
    expected: Callable[[range], dict[str, list[Document]]]

    def check(self, database: Database, numbers: range) -> None:
        """Raise a `RuntimeError` unless the database holds exactly the effects of these orders."""
        for collection, documents in self.expected(numbers).items():
            if list(database[collection].find().sort("_id")) != documents:
                raise RuntimeError(f"{self.name}: the collection {collection} has the wrong data")


def encoded_orders(numbers: range, partition: int) -> Iterator[bytes]:
    """Yield the messages, of about 300 bytes, of those orders that belong to a partition."""
    for number in numbers:
        if number % PARTITIONS == partition:
            yield json.dumps(_order(number)).encode()


def _order(number: int) -> Document:
    return {"_id": number, "item": number % _ITEMS, "text": "x" * 260}


def _store_sale(database: Database, message: Message) -> None:
    order = json.loads(message.value())
    database.orders.insert_one(order)
    database.stock.update_one({"_id": order["item"]}, {"$inc": {"sold": 1}}, upsert=True)


def _store_sales(database: Database, messages: list[Message]) -> None:
    orders = [json.loads(message.value()) for message in messages]
    database.orders.insert_many(orders)
    database.stock.bulk_write(
        [UpdateOne({"_id": order["item"]}, {"$inc": {"sold": 1}}, upsert=True) for order in orders]
    )


def _expected_sales(numbers: range) -> dict[str, list[Document]]:
    sold = Counter(_order(number)["item"] for number in numbers)
    stock = [{"_id": item, "sold": sold[item]} for item in sorted(sold)]
    return {**_expected_orders(numbers), "stock": stock}


def _number_sale(database: Database, message: Message) -> None:
    order = json.loads(message.value())
    item = database.stock.find_one({"_id": order["item"]}) or {"sold": 0}
    sold = item["sold"] + 1
    database.stock.update_one({"_id": order["item"]}, {"$set": {"sold": sold}}, upsert=True)
    database.orders.insert_one({**order, "serial": sold})


def _number_sales(database: Database, messages: list[Message]) -> None:
    orders = [json.loads(message.value()) for message in messages]
    items = database.stock.find({"_id": {"$in": [order["item"] for order in orders]}})
    sold = Counter({item["_id"]: item["sold"] for item in items})
    for order in orders:
        sold[order["item"]] += 1
        order["serial"] = sold[order["item"]]
    database.stock.bulk_write(
        [
            UpdateOne({"_id": order["item"]}, {"$set": {"sold": order["serial"]}}, upsert=True)
            for order in orders
        ]
    )
    database.orders.insert_many(orders)


def _expected_serials(numbers: range) -> dict[str, list[Document]]:
    orders = [{**_order(number), "serial": number // _ITEMS + 1} for number in numbers]
    return {**_expected_sales(numbers), "orders": orders}


def _upsert_order(database: Database, message: Message) -> None:
    order = json.loads(message.value())
    database.orders.replace_one({"_id": order["_id"]}, order, upsert=True)


def _upsert_orders(database: Database, messages: list[Message]) -> None:
    upsert_decoded(database, [json.loads(message.value()) for message in messages])


def upsert_decoded(database: Database, orders: list[Document]) -> None:
    """Make the bulk write of `UPSERT`, for orders that are already decoded."""
    database.orders.bulk_write(
        [ReplaceOne({"_id": order["_id"]}, order, upsert=True) for order in orders]
    )


def _expected_orders(numbers: range) -> dict[str, list[Document]]:
    return {"orders": [_order(number) for number in numbers]}


def _count_order(database: Database, message: Message) -> None:
    _upsert_order(database, message)
    database.totals.update_one({"_id": "orders"}, {"$inc": {"n": 1}}, upsert=True)


def _count_orders(database: Database, messages: list[Message]) -> None:
    _upsert_orders(database, messages)
    database.totals.update_one({"_id": "orders"}, {"$inc": {"n": len(messages)}}, upsert=True)


def _expected_total(numbers: range) -> dict[str, list[Document]]:
    return {**_expected_orders(numbers), "totals": [{"_id": "orders", "n": len(numbers)}]}


SALE = Workload("insert and $inc", _store_sale, _store_sales, _expected_sales)
NUMBERED_SALE = Workload("read, update and insert", _number_sale, _number_sales, _expected_serials)
UPSERT = Workload("one upsert", _upsert_order, _upsert_orders, _expected_orders)
TOTAL = Workload("one shared total", _count_order, _count_orders, _expected_total)
