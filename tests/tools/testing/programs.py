"""Ordinary programs, which `test_mock_programs.py` runs on the mock and on a server.

Each takes a database whose collection `items` holds `ITEMS`, and may also write to `orders`. If
it returns an awaitable or a cursor, that is awaited or read.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal
from typing import Any
from uuid import UUID

import beanie
import mongoengine
from beanie.operators import In, Inc, Set
from bson import Decimal128
from bson.binary import STANDARD
from bson.codec_options import CodecOptions, TypeCodec, TypeRegistry
from pymongo import DeleteOne, InsertOne, ReplaceOne, ReturnDocument, UpdateMany, UpdateOne
from pymongo.collation import Collation

from tests.support.driving import done

NOON = datetime(2026, 3, 2, 12, tzinfo=UTC)
DAY = date(2026, 3, 2)
TOKEN = UUID(int=7)
ITEMS = [
    {"_id": 1, "name": "book", "stock": 5, "tags": ["paper", "gift"], "added": NOON},
    {"_id": 2, "name": "pen", "stock": 9, "tags": ["gift"], "size": {"cm": 14}},
    {"_id": 3, "name": "lamp", "stock": 0, "tags": [], "parts": [{"name": "bulb", "count": 1}]},
]
BOOK = {"_id": 1}
SELL = {"$inc": {"stock": -1}}
IGNORING_CASE = Collation("en", strength=2)


@dataclass(frozen=True)
class Program:
    """A row of the table.

    Attributes:
        run: takes the database.
        verdict: "agrees", "warns", or "gap" for a difference that is mongomock's own.
        apis: the clients that it is written for.
        prepare: takes the database, before the program and outside any handler.
    """

    run: Callable[[Any], Any]
    verdict: str = "agrees"
    apis: tuple[str, ...] = ("sync", "async")
    prepare: Callable[[Any], Any] | None = None


class DecimalCodec(TypeCodec):
    python_type = Decimal
    bson_type = Decimal128

    def transform_python(self, value):
        return Decimal128(value)

    def transform_bson(self, value):
        return value.to_decimal()


DECIMALS = TypeRegistry([DecimalCodec()])
UUIDS = CodecOptions(uuid_representation=STANDARD)


def find(*args, **options):
    return lambda db: db.items.find(*args, **options)


def update_book(update):
    return lambda db: db.items.update_one(BOOK, update)


def aggregate(*stages):
    return lambda db: db.items.aggregate(list(stages))


def unique(field, **options):
    return lambda db: db.items.create_index(field, unique=True, **options)


def items_with(db, **options):
    return db.get_collection("items", codec_options=CodecOptions(**options))


async def store_and_load(collection, value):
    await done(collection.insert_one({"_id": 4, "value": value}))
    return await done(collection.find_one_and_delete({"value": value}))


async def distinct_tags(db):
    return sorted(await done(db.items.distinct("tags")))


async def hour_in_time_zone(db):
    items = items_with(db, tz_aware=True, tzinfo=timezone(timedelta(hours=2)))
    return (await done(items.find_one(BOOK)))["added"].hour


async def document_classes(db):
    items = await done(items_with(db, document_class=OrderedDict).find().to_list())
    return [type(item) for item in items]


async def has_version(reply):
    return "version" in await done(reply)


async def copy_to_orders(db):
    await done(db.items.aggregate([{"$match": BOOK}, {"$out": "orders"}]))


async def ping(db):
    return (await done(db.command("ping")))["ok"]


async def has_items(db):
    return "items" in await done(db.list_collection_names())


async def index_names(db):
    return sorted(await done(db.items.index_information()))


async def read_twice(db):
    cursor = db.items.find()
    first = await done(cursor.to_list(2))
    return first, await done((await done(cursor.rewind())).to_list())


async def read_past_the_end(db):
    try:
        return await done(db.orders.find().next())
    except (StopIteration, StopAsyncIteration) as exc:
        return type(exc)


def read_in_block(db):
    with db.items.find() as cursor:
        return cursor.to_list()


async def read_in_async_block(db):
    async with db.items.find() as cursor:
        return [item async for item in cursor]


async def first_of_aggregation(db):
    return await anext(await db.items.aggregate([{"$sort": {"stock": 1}}]))


async def count_by_day(db):
    daily = {"_id": {"shop": "north", "day": NOON}}
    for _ in range(2):
        await done(db.orders.update_one(daily, {"$inc": {"count": 1}}, upsert=True))


READS = {
    "find all": find(),
    "find by id": lambda db: db.items.find_one(2),
    "find nothing": lambda db: db.items.find_one({"name": "desk"}),
    "range": find({"stock": {"$gt": 0, "$lte": 5}}),
    "$in": find({"name": {"$in": ["pen", "lamp"]}}),
    "$or": find({"$or": [{"stock": 0}, {"name": "book"}]}),
    "$exists": find({"size": {"$exists": False}}),
    "$elemMatch": find({"parts": {"$elemMatch": {"count": 1}}}),
    "$expr": find({"$expr": {"$gt": ["$stock", "$_id"]}}),
    "array element": find({"tags": "gift"}),
    "nested field": find({"size.cm": 14}),
    "regular expression": find({"name": re.compile("^B", re.IGNORECASE)}),
    "datetime in a filter": find({"added": {"$gte": NOON}}),
    "projection": find({}, {"_id": False, "name": True}),
    "page": lambda db: db.items.find().sort("stock", -1).skip(1).limit(1),
    "sort by a mapping": lambda db: db.items.find().sort({"stock": -1}),
    "sort by names": find(sort=["name"]),
    "cursor options": lambda db: db.items.find().batch_size(2).comment("report"),
    "rewind": read_twice,
    "next of an empty cursor": read_past_the_end,
    "count": lambda db: db.items.count_documents({"tags": "gift"}),
    "estimated count": lambda db: db.items.estimated_document_count(),
    "distinct": distinct_tags,
    "$group": aggregate({"$group": {"_id": None, "stock": {"$sum": "$stock"}}}),
    "$unwind": aggregate({"$unwind": "$tags"}, {"$project": {"tags": 1}}),
    "$lookup": aggregate(
        {"$lookup": {"from": "items", "localField": "tags", "foreignField": "tags", "as": "like"}},
        {"$match": {"name": "pen"}},
    ),
}

WRITES = {
    "insert": lambda db: db.orders.insert_one({"_id": 1, "lines": ("book",), "at": NOON}),
    "insert from a generator": lambda db: db.orders.insert_many({"_id": n} for n in range(3)),
    "duplicate id": lambda db: db.items.insert_one({"_id": 1}),
    "duplicate in a batch": lambda db: db.items.insert_many([{"_id": 4}, {"_id": 1}, {"_id": 5}]),
    "unordered batch": lambda db: db.items.insert_many([{"_id": 1}, {"_id": 5}], ordered=False),
    "$inc": update_book(SELL),
    "$set nested": update_book({"$set": {"size.cm": 20}}),
    "$set unchanged": update_book({"$set": {"stock": 5}}),
    "$unset": update_book({"$unset": {"tags": ""}}),
    "$push": update_book({"$push": {"tags": {"$each": ["new"], "$slice": -2}}}),
    "$addToSet": update_book({"$addToSet": {"tags": "gift"}}),
    "$pull": update_book({"$pull": {"tags": "gift"}}),
    "$max": update_book({"$max": {"stock": 7}}),
    "pipeline update": update_book([{"$set": {"stock": {"$add": ["$stock", 1]}}}]),
    "update without an operator": update_book({"stock": 1}),
    "changed id": update_book({"$set": {"_id": 8}}),
    "positional update": lambda db: db.items.update_one(
        {"parts.name": "bulb"}, {"$inc": {"parts.$.count": 1}}
    ),
    "update many": lambda db: db.items.update_many({"tags": "gift"}, SELL),
    "upsert": lambda db: db.items.update_one({"_id": 4}, SELL, upsert=True),
    "compound id": count_by_day,
    "replace": lambda db: db.items.replace_one(BOOK, {"name": "atlas"}),
    "delete": lambda db: db.items.delete_one(BOOK),
    "delete many": lambda db: db.items.delete_many({"tags": "gift"}),
    "find and update": lambda db: db.items.find_one_and_update(
        {}, SELL, sort=[("stock", -1)], return_document=ReturnDocument.AFTER
    ),
    "find and replace": lambda db: db.items.find_one_and_replace(BOOK, {"name": "atlas"}),
    "find and delete": lambda db: db.items.find_one_and_delete({"name": "pen"}),
    "bulk write": lambda db: db.items.bulk_write(
        [InsertOne({"_id": 4}), UpdateMany({}, SELL), ReplaceOne(BOOK, {"name": "atlas"})]
    ),
    "delete and insert again": lambda db: db.items.bulk_write(
        [DeleteOne(BOOK), InsertOne(ITEMS[0])]
    ),
}

COMMANDS = {
    "$out": copy_to_orders,
    "ping": ping,
    "server_info": lambda db: has_version(db.client.server_info()),
    "buildInfo": lambda db: has_version(db.command("buildInfo")),
    "collection names": has_items,
    "index names": index_names,
    "drop": lambda db: db.items.drop(),
}

CODECS = {
    "date in an insert": lambda db: db.orders.insert_one({"due": DAY}),
    "Decimal in $set": update_book({"$set": {"price": Decimal(5)}}),
    "Decimal128": lambda db: store_and_load(db.items, Decimal128("9.90")),
    "codec of a collection": lambda db: store_and_load(db.items.with_options(UUIDS), TOKEN),
    "codec of a database": lambda db: store_and_load(
        db.client.get_database(db.name, codec_options=UUIDS).items, TOKEN
    ),
    "database with options": lambda db: db.with_options(
        codec_options=CodecOptions(tz_aware=True)
    ).items.find_one(BOOK),
    "type registry": lambda db: store_and_load(items_with(db, type_registry=DECIMALS), Decimal(5)),
    "time zone": hour_in_time_zone,
    "document class": document_classes,
}

WARNINGS = {
    "UUID in an insert": lambda db: db.orders.insert_one({"_id": TOKEN}),
    "UUID from a generator": lambda db: db.orders.insert_many({"_id": each} for each in [TOKEN]),
    "UUID as a filter": lambda db: db.orders.find_one(TOKEN),
    "date in a filter": find({"added": DAY}),
    "date in $push": update_book({"$push": {"sold": DAY}}),
    "date in a pipeline": aggregate({"$match": {"added": DAY}}),
    "date in a bulk write": lambda db: db.items.bulk_write([DeleteOne({"added": DAY})]),
    "Decimal in $inc": update_book({"$inc": {"stock": Decimal(1)}}),
    "truth of a database": bool,
}

GAPS = {
    "$inc with $setOnInsert": update_book({**SELL, "$setOnInsert": {"stock": 0}}),
    "positions of upserts": lambda db: db.items.bulk_write(
        [UpdateOne(BOOK, SELL), UpdateOne({"_id": 4}, SELL, upsert=True)]
    ),
    "sorted update without _id": lambda db: db.items.find_one_and_update(
        {}, SELL, {"_id": False}, sort=[("stock", -1)]
    ),
    "query with a collation": find({"name": "BOOK"}, collation=IGNORING_CASE),
    "$mul": update_book({"$mul": {"stock": 2}}),
    "Decimal128 in $inc": update_book({"$inc": {"stock": Decimal128("1")}}),
    "array filters": lambda db: db.items.update_one(
        BOOK, {"$set": {"tags.$[tag]": "sale"}}, array_filters=[{"tag": "gift"}]
    ),
    "cursor of $out": aggregate({"$out": "orders"}),
    "$merge": aggregate({"$match": BOOK}, {"$merge": "orders"}),
}

INDEXES = {
    "unique insert": Program(
        lambda db: db.items.insert_one({"_id": 4, "name": "pen"}), prepare=unique("name")
    ),
    "unique update": Program(update_book({"$set": {"name": "pen"}}), prepare=unique("name")),
    "unique array elements": Program(
        lambda db: db.orders.insert_many([{"_id": 1, "seats": [7, 8]}, {"_id": 2, "seats": [8]}]),
        "gap",
        prepare=lambda db: db.orders.create_index("seats", unique=True),
    ),
    "unique with a collation": Program(
        update_book({"$set": {"name": "PEN"}}),
        "gap",
        prepare=unique("name", collation=IGNORING_CASE),
    ),
}

SYNC = {
    "with a cursor": read_in_block,
    "next": lambda db: next(db.items.find()),
    "slice of a cursor": lambda db: db.items.find()[1:3],
}

ASYNC = {
    "async with a cursor": read_in_async_block,
    "anext": lambda db: anext(db.items.find()),
    "anext of an aggregation": first_of_aggregation,
    "aconnect": lambda db: db.client.aconnect(),
}


class BeanieItem(beanie.Document):
    id: int
    name: str
    stock: int = 0

    class Settings:
        name = "items"


def start_beanie(db):
    return beanie.init_beanie(db, document_models=[BeanieItem])


async def iterate_with_beanie(_):
    return [item.name async for item in BeanieItem.find(BeanieItem.stock > 0)]


async def save_with_beanie(_):
    item = await BeanieItem.get(1)
    item.stock -= 1
    return await item.save()


BEANIE = {
    "Beanie insert": lambda _: BeanieItem(id=4, name="desk").insert(),
    "Beanie save": save_with_beanie,
    "Beanie async for": iterate_with_beanie,
    "Beanie sort": lambda _: BeanieItem.find_all().sort(-BeanieItem.stock).to_list(),
    "Beanie count": lambda _: BeanieItem.find(In(BeanieItem.name, ["pen", "desk"])).count(),
    "Beanie sum": lambda _: BeanieItem.find_all().sum(BeanieItem.stock),
    "Beanie $inc": lambda _: BeanieItem.find_all().update(Inc({BeanieItem.stock: 1})),
    "Beanie $set": lambda _: BeanieItem.find_one(BOOK).update(Set({BeanieItem.name: "atlas"})),
    "Beanie delete": lambda _: BeanieItem.find(BeanieItem.name == "book").delete(),
}


class MongoengineItem(mongoengine.Document):
    id = mongoengine.IntField(primary_key=True)
    name = mongoengine.StringField()
    stock = mongoengine.IntField()
    meta = {"collection": "items", "db_alias": __name__, "strict": False}  # noqa: RUF012


def stop_mongoengine():
    """Forget the connection without `disconnect` closing the client, which other programs use."""
    mongoengine.connection._connections.pop(__name__, None)
    mongoengine.disconnect(__name__)


def start_mongoengine(db):
    stop_mongoengine()
    mongoengine.connect(
        db.name, __name__, mongo_client_class=lambda **_: db.client, uuidRepresentation="standard"
    )


def save_with_mongoengine(_):
    item = MongoengineItem.objects.get(name="book")
    item.stock -= 1
    return item.save().reload().stock


MONGOENGINE = {
    "mongoengine insert": lambda _: MongoengineItem(id=4, name="desk").save().id,
    "mongoengine save": save_with_mongoengine,
    "mongoengine page": lambda _: [x.name for x in MongoengineItem.objects.order_by("-stock")[:2]],
    "mongoengine first": lambda _: MongoengineItem.objects(stock=0).first().name,
    "mongoengine count": lambda _: MongoengineItem.objects(stock__gt=0).count(),
    "mongoengine sum": lambda _: MongoengineItem.objects.sum("stock"),
    "mongoengine update": lambda _: MongoengineItem.objects(name="pen").update(dec__stock=1),
    "mongoengine delete": lambda _: MongoengineItem.objects(name="book").delete(),
}


def rows(functions, **marks):
    return {name: Program(run, **marks) for name, run in functions.items()}


PROGRAMS = {
    **rows(READS | WRITES | COMMANDS | CODECS),
    **rows(WARNINGS, verdict="warns"),
    **rows(GAPS, verdict="gap"),
    **INDEXES,
    **rows(SYNC, apis=("sync",)),
    **rows(ASYNC, apis=("async",)),
    "for over an async cursor": Program(lambda db: list(db.items.find()), "warns", ("async",)),
    **rows(BEANIE, apis=("async",), prepare=start_beanie),
    **rows(MONGOENGINE, apis=("sync",), prepare=start_mongoengine),
}
