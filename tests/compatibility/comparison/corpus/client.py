"""The client without a handler: each operation, under each fault, in an application's retry loop."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple

from bson import ObjectId
from pymongo import DeleteOne, InsertOne, ReplaceOne, UpdateOne
from pymongo.errors import AutoReconnect

from tests.compatibility.comparison.corpus.observations import cost, describe
from tests.compatibility.comparison.corpus.runners import RUNNERS, done
from tests.compatibility.comparison.corpus.workloads import Commands, profiled, start_profiler

_TRIES = 3
_DOCUMENTS = [
    {"_id": n, "sku": f"sku-{n}", "stock": 5, "due": "2026-12-01", "next": "2027-01-01"}
    for n in range(20)
]
DUE = {"due": {"$lt": "2026-12-30"}}
ADD = {"$inc": {"stock": 1}}


def update_many(query, update):
    return "update", lambda items: items.update_many(query, update())


def bulk_write(requests, **options):
    return "update", lambda items: items.bulk_write(requests, **options)


def assignments(*stocks, **query):
    return [UpdateOne(query, {"$set": {"stock": stock}}) for stock in stocks]


def by_sku(update, **options):
    return [UpdateOne({"sku": f"sku-{n}"}, update, **options) for n in range(15, 25)]


# Each operation, after the name of the command that meets the fault.
OPERATIONS = {
    "find": ("find", lambda items: items.find(DUE, limit=3).to_list()),
    "count": ("aggregate", lambda items: items.count_documents(DUE)),
    "insert one": ("insert", lambda items: items.insert_one({"sku": "new"})),
    "insert a duplicate": ("insert", lambda items: items.insert_one({"_id": 1})),
    "insert many": ("insert", lambda items: items.insert_many([{"sku": "a"}, {"sku": "b"}])),
    "increment one": ("update", lambda items: items.update_one({"_id": 1}, ADD)),
    "upsert one": ("update", lambda items: items.update_one({"_id": 99}, ADD, upsert=True)),
    "claim one": ("findAndModify", lambda items: items.find_one_and_update(DUE, ADD)),
    "delete one": ("delete", lambda items: items.delete_one(DUE)),
    "delete many": ("delete", lambda items: items.delete_many(DUE)),
    "assign many": update_many(DUE, lambda: {"$set": {"stock": 0}}),
    "increment many": update_many(DUE, lambda: ADD),
    "increment many out of the filter": update_many(DUE, lambda: {**ADD, "$set": {"due": "2027"}}),
    "increment many within the filter": update_many(
        DUE, lambda: {**ADD, "$set": {"due": "2026-12-02"}}
    ),
    "increment many by version": update_many({"stock": 5}, lambda: ADD),
    "push a new document to many": update_many(DUE, lambda: {"$push": {"to": {"_id": ObjectId()}}}),
    "add to a set in many": update_many(DUE, lambda: {"$addToSet": {"tags": "late"}}),
    "pipeline that adds": update_many(DUE, lambda: [{"$set": {"stock": {"$add": ["$stock", 1]}}}]),
    "pipeline that adds and leaves the filter": update_many(
        DUE, lambda: [{"$set": {"stock": {"$add": ["$stock", 1]}, "due": "$next"}}]
    ),
    "bulk of increments": bulk_write(by_sku(ADD)),
    "bulk of upserts": bulk_write(by_sku(ADD, upsert=True)),
    "unordered bulk": bulk_write(by_sku(ADD, upsert=True), ordered=False),
    "bulk that begins with no change": bulk_write(assignments(5, 7, _id=1)),
    "bulk that returns to the start": bulk_write(assignments(7, 5, sku="sku-1")),
    "mixed bulk": bulk_write(
        [InsertOne({"_id": 99}), ReplaceOne({"_id": 99}, {"stock": 1}), DeleteOne({"_id": 1})]
    ),
}


class Fault(NamedTuple):
    """How the proxy breaks connections, and how often. PyMongo's own retry hides the first."""

    mode: str = "close"
    times: int = 0


FAULTS = {
    "no fault": Fault(),
    "lost reply": Fault("close", 1),
    "two lost replies": Fault("close", 2),
    "lost request": Fault("cut", 1),
}


def observe(servers):
    cases = list(itertools.product(RUNNERS, OPERATIONS, FAULTS))
    database = servers.new_database()
    start_profiler(database)
    with ThreadPoolExecutor(8) as pool:  # a client waits after each fault
        yield from pool.map(partial(_observe_case, servers, database), cases)


def _observe_case(servers, database, case):
    runner, operation, fault = case
    rows = (runner.name, operation, fault)
    name = " / ".join(rows)
    command, call = OPERATIONS[operation]
    database[name].insert_many(_DOCUMENTS)
    proxy = servers.new_proxy()
    proxy.arm(command=command, **FAULTS[fault]._asdict())
    commands = Commands()
    uri = servers.uri(database, proxy)

    async def program():
        client = runner.client_class(uri, appName=name, event_listeners=[commands])
        outcomes = await _retry(call, client.get_default_database()[name])
        await done(client.close())
        return outcomes

    outcomes = runner.run(program())
    assert proxy.faults_injected() or not FAULTS[fault].times, name
    return rows, {
        "outcomes": outcomes,
        "stored": sorted(describe(document) for document in database[name].find()),
        "commands": cost(commands.total(), slack=1),
        "documents examined": cost(profiled(database, name)["docsExamined"], factor=1.5, slack=5),
    }


async def _retry(call, collection):
    outcomes = []
    for _ in range(_TRIES):
        try:
            return [*outcomes, f"returns {_describe_result(await done(call(collection)))}"]
        except AutoReconnect:
            outcomes.append("raises AutoReconnect")
        except Exception as exc:  # noqa: BLE001 - it is an observation
            return [*outcomes, f"raises {describe(exc)}"]
    return outcomes


def _describe_result(result):
    if not hasattr(result, "acknowledged"):
        return describe(result)
    counts = [name for name in dir(result) if name.endswith("_count")]
    return describe({name: getattr(result, name) for name in counts})
