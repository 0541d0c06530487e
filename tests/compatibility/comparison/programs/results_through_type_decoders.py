"""A repeat returns what the first call did, although the client converts what it reads."""

import datetime as dt
import os
import uuid
from decimal import Decimal

from bson import SON, DBRef, Decimal128, Int64, Regex
from bson.codec_options import TypeCodec, TypeRegistry

from saferetry import App, MongoClient


class Money(TypeCodec):
    python_type = Decimal
    bson_type = Decimal128

    def transform_python(self, value):
        return Decimal128(value)

    def transform_bson(self, value):
        return value.to_decimal()


RESULTS = [
    None,
    Decimal("1.50"),
    {"total": Decimal("1.50"), "lines": [(1, Decimal(2))]},
    uuid.UUID(int=7),
    dt.datetime(2026, 1, 2, 3, 4, 5, 678_901, dt.UTC),
    [Int64(5), b"bytes", Regex("a", "i"), DBRef("orders", 1)],
]
OPTIONS = [
    {},
    {"tz_aware": True, "uuidRepresentation": "javaLegacy"},
    {"document_class": SON, "uuidRepresentation": "pythonLegacy"},
]

for number, options in enumerate(OPTIONS):
    registry = TypeRegistry([Money()])
    with MongoClient(os.environ["MONGODB_URI"], type_registry=registry, **options) as client:

        @App(f"{os.environ['TOPIC']}-{number}", client).once(key="index")
        def charge(index, amount, client=client):
            client.get_database().charges.insert_one({"amount": amount})
            return RESULTS[index]

        for index in range(len(RESULTS)):
            print([charge(index, Decimal("1.50")) for _ in range(2)])
        print(client.get_database().charges.count_documents({}))
