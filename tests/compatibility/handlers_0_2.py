"""A service written for 0.2, with a call for every kind of key, argument, result and handler.

Idempotency records store the names of this module, its functions and its classes: do not move or rename any of them.
"""

import datetime as dt
import enum
import re
from collections import OrderedDict, namedtuple
from decimal import Decimal
from functools import partial
from types import MappingProxyType, SimpleNamespace
from uuid import UUID

from aiokafka import ConsumerRecord
from bson import SON, Binary, Code, DBRef, Decimal128, Int64, MaxKey, MinKey, ObjectId, Regex, Timestamp
from confluent_kafka import TIMESTAMP_CREATE_TIME, Message

from saferetry import App

DATABASE = "compatibility"
app = App("ledger", database=DATABASE)
async_app = App("async-ledger", database=DATABASE)
executions = []  # one item for each execution of a handler, committed or not


class Currency(enum.Enum):
    EURO = "EUR"


class Priority(enum.IntEnum):
    HIGH = 3


Point = namedtuple("Point", "x y")
OBJECT_ID = ObjectId("65f1a2b3c4d5e6f708192a3b")
REQUEST_ID = UUID("3f2b8c1e-5d4a-4e6f-9a7b-0c1d2e3f4a5b")
MOMENT = dt.datetime(2026, 3, 1, 12, 30, 15, 123456, tzinfo=dt.timezone(dt.timedelta(hours=2)))

KEYS = {
    "str": "order-7",
    "str with punctuation": '$tenant/a.b\\c ("é", 注文)',
    "long str": "k" * 2_000,
    "int": 42,
    "zero": 0,
    "negative int": -1,
    "huge int": 2**70,
    "Int64": Int64(43),
    "UUID": REQUEST_ID,
    "ObjectId": OBJECT_ID,
    "UTF-8 bytes": "clé".encode(),
    "binary bytes": b"\xff\x00\xfe",
    "Enum": Currency.EURO,
    "IntEnum": Priority.HIGH,
}
RESULTS = {
    "None": None,
    "bool": False,
    "int": 20,
    "large int": 2**40,
    "Int64": Int64(5),
    "float": 20.5,
    "whole float": 20.0,
    "huge float": 1e30,
    "negative zero": -0.0,
    "infinity": float("inf"),
    "NaN": float("nan"),
    "str": "café",
    "empty str": "",
    "bytes": b"\x00\xff",
    "list": [1, "two", [3.0]],
    "empty list": [],
    "tuple": (1, 2),
    "namedtuple": Point(1, 2),
    "dict": {"z": 1, "a": {"y": None, "b": [{"d": 1, "c": 2}]}},
    "empty dict": {},
    "dict with an ObjectId _id": {"_id": OBJECT_ID, "line": {"_id": OBJECT_ID, "n": 1}},
    "dict with a str _id": {"_id": "a", "n": 1},
    "OrderedDict": OrderedDict(b=1, a=2),
    "SON": SON([("b", 1), ("a", 2)]),
    "Mapping": MappingProxyType({"b": 1, "a": 2}),
    "aware datetime": MOMENT,
    "naive datetime": MOMENT.replace(tzinfo=None),
    "UUID": REQUEST_ID,
    "ObjectId": OBJECT_ID,
    "Decimal128": Decimal128("19.90"),
    "Binary": Binary(b"abc", 128),
    "Timestamp": Timestamp(1_700_000_000, 2),
    "Regex": Regex("^a", "i"),
    "Pattern": re.compile(r"^b"),
    "Code": Code("return 1"),
    "DBRef": DBRef("orders", 7),
    "MinKey": MinKey(),
    "MaxKey": MaxKey(),
    "IntEnum": Priority.HIGH,
}
ARGUMENTS = RESULTS | {
    "Decimal": Decimal("20.00"),
    "date": MOMENT.date(),
    "Enum": Currency.EURO,
    "dict with int keys": {10: "a", 9: "b"},
    "dict with operators": {"$gt": 1, "a.b": 2},
    "nested": [{"price": Decimal("1.50"), "due": MOMENT.date(), "in": (Currency.EURO,)}],
}


def confluent_message(offset, value=b"book"):
    timestamp = (TIMESTAMP_CREATE_TIME, 1_700_000_000_000)
    return Message(
        topic="orders", partition=1, offset=offset, key=b"7", value=value, headers=[("h", b"1")], timestamp=timestamp
    )


def aiokafka_message(offset, value=b"book"):
    """Return a message with attributes instead of methods, as kafka-python's have too."""
    return ConsumerRecord("orders", 1, offset, 1_700_000_000_000, 0, b"7", value, None, 1, 4, [("h", b"1")])


def write():
    """Leave an effect, and return a receipt that tells this execution from all others."""
    executions.append("sync")
    app.client[DATABASE].effects.insert_one({})
    return f"receipt {len(executions)}"


@app.once(key="key")
def by_key(key):
    return write()


@app.once(key="key")
def with_argument(key, value):
    return write()


@app.once(key="key")
def with_result(key):
    write()
    return RESULTS[key]


@app.once(key="key")
def with_driver_result(key):
    write()
    return app.client[DATABASE].effects.insert_one({})


@app.once(key="key")
def without_a_write(key):
    executions.append("sync")
    return "mail sent"


@app.once(key="key")
def with_every_parameter_kind(key="default key", /, amount=1, *lines, note=None, **labels):
    return write()


@app.once(key=lambda tenant, order: f"{tenant}/{order}")
def by_key_function(tenant, order, amount):
    return write()


@app.once(key=lambda first: first["id"])
def by_first_argument(order):
    return write()


@app.once(key="key", same=("amount", "currency"))
def with_same(key, amount, request, currency="EUR"):
    return write()


@app.once(key="key", same=())
def with_nothing_compared(key, request):
    return write()


@app.once(key="key", name="former_name")
def renamed(key):
    return write()


@app.once()
def on_message(message):
    return write()


@app.topic("orders")
def on_order(message):
    return write()


@app.topic("batches", batch=True)
def on_batch(messages):
    return write()


@app.once(key="key")
def outer(key):
    return [write(), by_key(f"inside {key}")]


@app.once(key="key", on_failure=lambda failure: {"declined": str(failure.exception), "receipt": write()})
def declined(key, amount):
    write()
    raise ValueError("no funds")


@app.once(key="key", on_failure=lambda failure: None)
def dropped(key):
    write()
    raise ValueError("junk")


@app.once(key="key", same=())
def may_raise(key, error):
    receipt = write()
    if error:
        raise error
    return receipt


class Account:
    def __init__(self, collection=None):
        self.collection = collection

    @app.once(key="key")
    def credit(self, key, amount):
        return write()

    @classmethod
    @app.once(key="key")
    def create(cls, key):
        return write()

    @staticmethod
    @app.once(key="key")
    def audit(key):
        return write()


class SavingsAccount(Account):
    pass


@async_app.once(key="key")
async def async_with_argument(key, value):
    executions.append("async")
    await async_app.client[DATABASE].effects.insert_one({})
    return f"receipt {len(executions)}"


CALLS = {
    **{f"key: {name}": partial(by_key, key) for name, key in KEYS.items()},
    **{f"argument: {name}": partial(with_argument, name, value) for name, value in ARGUMENTS.items()},
    **{f"result: {name}": partial(with_result, name) for name in RESULTS},
    "key: function": lambda: by_key_function("north", 7, amount=20),
    "key: function of the first argument": lambda: by_first_argument({"id": 7, "amount": 20}),
    "key: default": with_every_parameter_kind,
    "key: message": lambda: by_key(confluent_message(0)),
    "argument: client": lambda: with_argument("client", app.client),
    "argument: database in a list": lambda: with_argument("database", [app.client[DATABASE]]),
    "argument: collection in a list": lambda: with_argument("collection", [app.client[DATABASE].effects]),
    "argument: message": lambda: with_argument("message", confluent_message(0)),
    "argument: default omitted": lambda: with_every_parameter_kind("omitted"),
    "argument: default given": lambda: with_every_parameter_kind("given", 1, note=None),
    "argument: variadic": lambda: with_every_parameter_kind("variadic", 2, "a", "b", note="n", z=1, y=2),
    "same: default omitted": lambda: with_same("omitted", 20, object()),
    "same: default given": lambda: with_same("given", 20, object(), "EUR"),
    "same: empty": lambda: with_nothing_compared("k", object()),
    "result: of the driver": lambda: with_driver_result("k"),
    "result: without a write": lambda: without_a_write("k"),
    "message: confluent-kafka": lambda: on_message(confluent_message(1)),
    "message: tombstone": lambda: on_message(confluent_message(2, None)),
    "message: aiokafka": lambda: on_message(aiokafka_message(3)),
    "message: deserialized": lambda: on_message(aiokafka_message(4, {"sku": 7})),
    "message: wrapped as by FastStream": lambda: on_message(SimpleNamespace(raw_message=confluent_message(5))),
    "message: topic handler called directly": lambda: on_order(confluent_message(6)),
    "message: batch handler called directly": lambda: on_batch([confluent_message(7), confluent_message(8)]),
    "handler: named": lambda: renamed("k"),
    "handler: outer": lambda: outer("k"),
    "handler: nested": lambda: by_key("inside k"),
    "method: instance": lambda: Account().credit("k", 20),
    "method: object with a collection": lambda: Account(app.client[DATABASE].effects).credit("tenant", 20),
    "method: inherited": lambda: SavingsAccount().credit("k", 20),
    "method: class": lambda: Account.create("k"),
    "method: inherited class": lambda: SavingsAccount.create("k"),
    "method: static": lambda: Account.audit("k"),
    "failure: result of on_failure": lambda: declined("k", 20),
    "failure: on_failure returned None": lambda: dropped("k"),
}


async def async_calls():
    return [await async_with_argument(name, ARGUMENTS[name]) for name in ("int", "dict", "nested")]
