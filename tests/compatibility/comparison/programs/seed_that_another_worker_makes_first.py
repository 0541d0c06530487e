"""Two workers start together. Each one's handler imports a module that seeds a document."""

import importlib
import os
import sys
import tempfile
from contextvars import Context
from pathlib import Path

import pymongo

from saferetry import App, MongoClient

SEED = "db.totals.update_one({'_id': 'sales'}, {'$setOnInsert': {'cents': 0}}, upsert=True)"

app = App(os.environ["TOPIC"], MongoClient(os.environ["MONGODB_URI"]))
db = app.client.get_default_database()
other_worker = pymongo.MongoClient(os.environ["MONGODB_URI"]).get_default_database()
db.create_collection("totals")


def seed_in_other_worker():
    other_worker.totals.update_one({"_id": "sales"}, {"$setOnInsert": {"cents": 0}}, upsert=True)


@app.once(key="order")
def sell(order, cents):
    db.orders.insert_one({"_id": order})
    Context().run(seed_in_other_worker)
    importlib.import_module("sales_totals")
    db.totals.update_one({"_id": "sales"}, {"$inc": {"cents": cents}})


with tempfile.TemporaryDirectory() as folder:
    Path(folder, "sales_totals.py").write_text(f"from __main__ import db\n{SEED}")
    sys.path.insert(0, folder)
    sell("a", 500)
print(db.totals.find_one())
