"""A loader with a BSON encoder for its vectors meets a write error, and goes on."""

import os
import tracemalloc
from array import array
from collections import OrderedDict

from bson.codec_options import TypeRegistry
from pymongo import UpdateOne
from pymongo.errors import BulkWriteError

from saferetry import MongoClient

reused = OrderedDict()


def encode(vector):
    reused["values"] = vector.tolist()
    return reused


def load(vectors):
    update = {"$inc": {"loads": 1}, "$set": {"first": array("d", [-1])}}
    requests = [UpdateOne({"_id": "total"}, update, upsert=True)]
    requests += [
        UpdateOne({"_id": name}, {"$set": {"vector": vector}, "$inc": {"loads": 1}}, upsert=True)
        for name, vector in vectors.items()
    ]
    items.bulk_write(requests)


client = MongoClient(os.environ["MONGODB_URI"], type_registry=TypeRegistry(fallback_encoder=encode))
items = client.get_default_database().items
items.insert_one({"_id": 99, "loads": "not a number"})
tracemalloc.start()
try:
    load({number: array("d", range(1536)) for number in range(100)})
except BulkWriteError as exc:
    print("upserted:", exc.details["nUpserted"])
    print("cost of the error in kB:", tracemalloc.get_traced_memory()[0] // 1000)
tracemalloc.stop()
load({number: array("d", [number]) for number in range(100, 200)})
print(items.find_one("total"), items.find_one(100))
