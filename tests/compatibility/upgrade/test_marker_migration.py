"""The printed migration turns the markers that `handler` has stored into idempotency records.

`release_0_1.json` and `release_0_15.json` hold the results and the documents of `program_0_1` on
the first and the last release with `handler`, under SAFERETRY_GROUP=billing and SAFERETRY_EPOCH=2.
"""

import asyncio
import datetime as dt
import re
import textwrap

import pytest
from bson import json_util

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry.testing import make_message
from tests.compatibility.upgrade import releases
from tests.support.manual import ROOT

PAGE = (ROOT / "examples/removed_names/README.md").read_text(encoding="utf-8")
SECTION = PAGE.partition("## Migrate markers")[2]
LISTING, MIGRATION = map(textwrap.dedent, re.findall(r"```python\n(.*?) *```", SECTION, re.DOTALL))
CENTURY = 100 * 365 * 86_400  # seconds; the recorded markers must not expire during the test

# The handlers of `program_0_1`, with their new names.
HANDLERS = {
    "program_0_1.on_order": "on_order",
    "program_0_1.without_client": "without_client",
    "pay": "pay",
    "program_0_1.Shipping.ship": "ship",
    "refund": "refund",
    "program_0_1.nightly": "nightly",
}
ON_ORDER = {"name": "program_0_1.on_order", "group": "orders-consumer", "epoch": "2"}

app = App("shop")
runs = []


@app.once()
def on_order(message):
    runs.append(message.offset())
    return "new"


@app.once()
def on_orders(messages):
    runs.extend(message.offset() for message in messages)


@app.once(key="order")
def without_client(order):
    runs.append(order)
    return "new"


@app.once(key=lambda offset: f"orders/1/{offset}")
def pay(offset):
    runs.append(offset)
    return "new"


@app.once(key="job")
def nightly(job):
    runs.append(job)
    return "new"


class Shipping:
    @app.once(key="order")
    def ship(self, order):
        runs.append(order)
        return "new"


class Express(Shipping):
    pass


async def refund_async(uri, order):
    async with AsyncMongoClient(uri) as client:

        @App("shop", client).once(key="order", name="refund")
        async def refund(order):
            runs.append(order)
            return "new"

        return await refund(order)


def message_at(offset):
    return make_message({}, topic="orders", partition=3, offset=offset, timestamp=17)


def run(code, **names):
    exec(code, names)
    return names


def migrate(markers, kind, **options):
    target = {"app": "shop", "database": markers.database.name, "handler": HANDLERS[kind["name"]]}
    run(MIGRATION)["migrate"](markers, **kind, **{**target, "marker_ttl_s": CENTURY, **options})


def migrate_all(database):
    for markers in (database.saferetry_records, database.done):
        for kind in run(LISTING, markers=markers)["kinds"]:
            migrate(markers, kind["_id"])


@pytest.fixture
def database(uri):
    runs.clear()
    with MongoClient(uri) as app.client:
        yield app.client.get_database()


def restore(name, database):
    """Restore the documents of a recording, and return its program's results."""
    recording = json_util.loads((releases.HERE / f"{name}.json").read_text(encoding="utf-8"))
    for collection, documents in recording["collections"].items():
        database[collection].insert_many(documents)
    return recording["results"]


@pytest.fixture
def recorded(database):
    return restore("release_0_1", database)


@pytest.fixture(params=["release_0_1", "release_0_15"])
def results(request, database):
    """The results of a program with `handler`, whose markers are in the database."""
    return restore(request.param, database)


def test_finished_work_is_not_repeated_and_keeps_its_result(results, database, uri):
    migrate_all(database)
    migrate_all(database)

    assert on_order(message_at(42)) == results["on_order"]
    assert without_client("A-1") == results["without_client"]
    assert pay(7) == results["pay"]
    assert nightly("nightly") is None
    assert Shipping().ship("A-2") == results["ship"]
    assert asyncio.run(refund_async(uri, "A-3")) == results["refund"]
    assert runs == []

    assert [on_order(message_at(43)), without_client("A-9"), pay(8)] == ["new"] * 3
    assert runs == [43, "A-9", 8]


@pytest.mark.usefixtures("results")
def test_a_batch_gets_only_the_messages_without_a_marker(database):
    migrate(database.saferetry_records, ON_ORDER, handler="on_orders", stream="orders")
    on_orders([message_at(42), message_at(43)])
    assert runs == [43]


def test_a_subclass_finds_the_markers_that_were_migrated_to_its_name(recorded, database):
    kind = {"name": "program_0_1.Shipping.ship", "group": "billing", "epoch": "2"}
    migrate(database.saferetry_records, kind, handler="Express.ship")
    assert Express().ship("A-2") == recorded["ship"]


@pytest.mark.usefixtures("recorded")
def test_without_the_migration_the_work_is_repeated():
    on_order(message_at(42))
    assert runs == [42]


@pytest.mark.usefixtures("recorded")
@pytest.mark.parametrize(
    "other", [{"epoch": "3"}, {"group": "audit"}, {"stream": "returns"}], ids=str
)
def test_the_markers_of_another_epoch_group_or_topic_skip_nothing(database, other):
    migrate(database.saferetry_records, {**ON_ORDER, **other})
    on_order(message_at(42))
    assert runs == [42]


@pytest.mark.usefixtures("recorded")
def test_a_record_expires_when_its_marker_would(database):
    marker = database.done.find_one()
    migrate_all(database)
    record = database.saferetry_records.find_one({"_id.handler": "nightly"})
    assert record["created"] == marker["at"]
    assert record["expires"] == marker["at"] + dt.timedelta(seconds=CENTURY)
