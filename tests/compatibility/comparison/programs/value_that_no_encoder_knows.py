"""A client has an encoder for decimals, and its handler reports a value that nothing encodes."""

import os
from decimal import Decimal

from bson import Decimal128
from bson.codec_options import TypeEncoder, TypeRegistry
from bson.errors import InvalidDocument
from pymongo import UpdateOne

from saferetry import App, MongoClient


class Decimals(TypeEncoder):
    python_type = Decimal

    def transform_python(self, value):
        return Decimal128(value)


client = MongoClient(os.environ["MONGODB_URI"], type_registry=TypeRegistry([Decimals()]))
app = App(os.environ["TOPIC"], client)
items = client.get_default_database().items
WRITES = {
    "insert_one": items.insert_one,
    "insert_many": lambda item: items.insert_many([item]),
    "replace_one": lambda item: items.replace_one({}, item),
    "bulk_write": lambda item: items.bulk_write([UpdateOne({}, {"$set": item})]),
    "find_one": items.find_one,
    "filter": lambda item: items.update_one({"_id": item["tags"]}, {"$set": {"n": 1}}),
    "distinct": lambda item: items.distinct("price", item),
}


@app.once(key="method")
def store(method):
    try:
        WRITES[method]({"_id": 1, "price": Decimal(5), "tags": {"new"}})
    except InvalidDocument as exc:
        print(method, exc, "shows the value:", "{'new'}" in repr(getattr(exc, "document", None)))
    items.insert_one({"_id": method, "price": Decimal(1)})


for name in WRITES:
    store(name)
print(items.count_documents({}))
