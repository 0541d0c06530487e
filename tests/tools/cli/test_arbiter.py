"""What `saferetry doctor` and the manual say about an arbiter is what happens on such a set."""

import json

import pytest
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from saferetry import events
from tests.support import eventually, random_name
from tests.support.group import TIMEOUT
from tests.support.rollback import RollbackSet
from tests.support.shop import Shop
from tests.tools.cli.runner import run_cli

pytestmark = [
    pytest.mark.xdist_group("arbiter"),
    pytest.mark.timeout(300),
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
]


@pytest.fixture(scope="module")
def servers():
    with RollbackSet(arbiter=True) as replica_set:
        yield replica_set


@pytest.fixture
def shop(kafka, servers):
    with MongoClient(servers.uri) as admin:
        shop = Shop(kafka, servers.uri, admin, random_name("test"))
        kafka.create_topic(shop.name)
        shop.db.create_collection("effects")
        yield shop
        shop.close()


def findings(uri):
    result = run_cli("doctor", uri.replace("/?", "/examined?"), "--json")
    assert result.exit_code == 0
    return {finding["topic"]: finding for finding in json.loads(result.stdout)}


def test_doctor_recommends_replacing_the_arbiter_whatever_the_write_concern(servers):
    default, majority = findings(servers.uri), findings(f"{servers.uri}&w=majority")
    assert default["write concern"]["found"].startswith("w=1")
    assert default["arbiter"] == majority["arbiter"]
    assert "the secondary is down or lags" in default["arbiter"]["found"]
    assert "holds data" in default["arbiter"]["change"]


def test_doctor_mentions_no_arbiter_on_a_set_without_one(mongod):
    assert "arbiter" not in findings(mongod.uri)


def test_a_call_completes_only_with_the_secondary_although_plain_writes_go_on(
    servers, shop, monkeypatch
):
    app = shop.app()
    patient, hasty = app.client, shop.app(handler_retry_ms=200).client

    @app.once(key="value")
    def add(value):
        app.client[shop.db.name].effects.insert_one({"value": value})

    add("before")
    app.client = hasty
    with servers.lagging(), monkeypatch.context() as patch:
        patch.setattr("saferetry._engine.transaction.durability._MAX_WAIT", 0.2)
        patient[shop.db.name].effects.insert_one({"value": "plain"})
        with pytest.raises(PyMongoError, match="outcome is unknown"):
            add("during")
    app.client = patient
    add("during")
    assert shop.effects == ["before", "plain", "during"]


def test_a_consumer_waits_for_the_secondary_and_fails_no_message(servers, shop):
    app = shop.app(handler_retry_ms=200, retry_ms=200)

    @app.topic(shop.name)
    def add(message):
        value = message.value().decode()
        app.client[shop.db.name].effects.insert_one({"_id": value, "value": value})

    seen = []
    with shop.running(app) as run:
        shop.produce(["before"])
        eventually(lambda: run.done() or shop.stored_offsets == {0: 1}, TIMEOUT)
        stop_listening = events.listen(seen.append)
        try:
            with servers.lagging():
                shop.produce(["during", "after"])
                eventually(lambda: run.done() or "paused" in [each.kind for each in seen], TIMEOUT)
                assert "after" not in shop.effects
            eventually(lambda: run.done() or shop.stored_offsets == {0: 3}, TIMEOUT)
        finally:
            stop_listening()
    assert shop.effects == ["before", "during", "after"]
    assert "failed" not in [each.kind for each in seen]
