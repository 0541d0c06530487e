"""Two members are upgraded from 0.2 one at a time, and then downgraded, while work arrives."""

import pytest
from pymongo import MongoClient

from tests.compatibility.harness.release import Release
from tests.compatibility.harness.rolling import PARTITIONS, roll_up_and_back
from tests.support import Mongod
from tests.support.shop import Shop

pytestmark = [pytest.mark.history, pytest.mark.timeout(600)]


@pytest.fixture
def uri(monkeypatch):
    """A database on MongoDB 6.0. On newer servers, a consumer of 0.2 can fail all by itself."""
    monkeypatch.delenv("LAB_MONGOD", raising=False)
    monkeypatch.setenv("LAB_MONGODB_SERIES", "6.0")
    with Mongod() as server:
        assert server.version.startswith("6.0")
        yield f"mongodb://127.0.0.1:{server.port}/shop?directConnection=true"


@pytest.fixture
def shop(kafka, uri):
    with MongoClient(uri) as admin:
        shop = Shop(kafka, uri, admin, "shop")
        kafka.create_topic(shop.name, PARTITIONS)
        yield shop


@pytest.mark.parametrize("role", ["caller", "consumer"])
def test_an_upgrade_and_a_downgrade_do_all_work_once(role, shop, uri, tmp_path):
    everything = roll_up_and_back(Release("0.2"), role, shop, uri, tmp_path)

    assert sorted(map(int, shop.effects)) == everything
    receipts = {effect["value"]: effect["_id"] for effect in shop.db.effects.find()}
    assert all(each["receipt"] == receipts[each["value"]] for each in shop.db.results.find())
