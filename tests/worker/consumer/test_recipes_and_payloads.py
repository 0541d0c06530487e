"""The manual's `@app.topic` handlers, as they stand on the page, store nothing for odd payloads.

`test_recipes_and_producers.py` shows that a worker passes no aborted message to a handler.
"""

import re
from contextlib import ExitStack
from types import SimpleNamespace

import pytest
from confluent_kafka.schema_registry.avro import AvroSerializer
from confluent_kafka.serialization import MessageField, SerializationContext

from saferetry import MongoClient
from saferetry.testing import drain, feed, make_message
from tests.support.manual import BLOCK, ROOT
from tests.worker.consumer.registry import ORDER_SCHEMA

TOMBSTONE = None
BINARY = b"\x00\x00\x00\x00\x07\xff\xfe"  # as from a schema registry's serializer


@pytest.fixture
def load(mongod, database_name):
    """Return a function that runs the block with a given text, and returns its variables."""
    uri = mongod.uri.replace("/?", f"/{database_name}?")

    def load(page, text):
        blocks = BLOCK.findall((ROOT / "docs" / page).read_text(encoding="utf-8"))
        (source,) = (code for language, _, code in blocks if language == "python" and text in code)
        source = re.sub(r'mongodb://[^"]+', uri, source)
        namespace = {"__name__": "recipe"}
        exec(source.replace("client.shop", f"client[{database_name!r}]"), namespace)
        if "client" not in namespace:
            namespace["client"] = namespace["app"].client = MongoClient(uri)
        clients.enter_context(namespace["client"])
        return SimpleNamespace(**namespace)

    with ExitStack() as clients:
        yield load


def failed_values(app, topic, *values):
    letters = feed(app, topic, *(make_message(value, key="7") for value in values))
    return [letter.message.value() for letter in letters]


@pytest.mark.parametrize(
    ("page", "handler", "topic", "valid", "collection", "count"),
    [
        ("kafka.md", "on_parcel", "parcels", "delivered", "scans", 1),
        ("kafka.md", "count_views", "views", "help", "pages", 3),  # the page itself feeds two
    ],
)
def test_odd_payloads_become_dead_letters(
    load, admin, database_name, page, handler, topic, valid, collection, count
):
    app = load(page, handler).app
    assert failed_values(app, topic, TOMBSTONE, valid, BINARY) == [TOMBSTONE, BINARY]
    assert admin[database_name][collection].count_documents({}) == count


def test_the_avro_service_bills_no_odd_payload(load, admin, database_name, monkeypatch):
    monkeypatch.setenv("SCHEMA_REGISTRY_URL", "mock://")
    recipe = load("types.md", "serialize_invoice =")
    serialize = AvroSerializer(recipe.registry, ORDER_SCHEMA)
    valid = serialize({"id": "7", "cents": 5}, SerializationContext("orders", MessageField.VALUE))
    odd = [TOMBSTONE, b"\xff" * 8, valid[:-1]]  # the last one is cut short

    assert failed_values(recipe.app, "orders", *odd, valid) == odd
    assert admin[database_name].invoices.count_documents({}) == len(drain(recipe.app)) == 1
