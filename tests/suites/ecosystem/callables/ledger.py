"""Keeps the client out of the handlers' globals, where it would stop cloudpickle by itself."""

import os

from saferetry import MongoClient

client = MongoClient(os.environ["MONGODB_URI"])
entries = client.get_database().entries


def book(key):
    entries.insert_one({"key": key})
