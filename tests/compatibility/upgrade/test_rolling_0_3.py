"""Release 0.3 works beside this one, and continues its work after a downgrade."""

import pytest

from tests.compatibility import outbox_0_3, processes, stages_0_3
from tests.compatibility.handlers_0_2 import DATABASE
from tests.compatibility.harness.release import Release
from tests.compatibility.harness.rolling import PARTITIONS, roll_up_and_back
from tests.compatibility.upgrade import releases
from tests.support.topic_reader import read_to_end

pytestmark = [pytest.mark.history, pytest.mark.apache_kafka, pytest.mark.timeout(600)]


@pytest.mark.parametrize("role", ["caller", "consumer"])
def test_an_upgrade_and_a_downgrade_do_all_work_once(role, open_shop, uri, tmp_path):
    shop = open_shop(partitions=PARTITIONS)
    placed = f"{shop.name}.placed"
    shop.kafka.create_topic(placed)
    everything = roll_up_and_back(Release("0.3"), role, shop, uri, tmp_path)

    assert sorted(map(int, shop.effects)) == everything
    assert sorted(int(each.value()) for each in read_to_end(shop.kafka, placed)) == everything
    mails = {(int(mail["value"]), mail["key"]) for mail in shop.db.mails.find()}
    assert sorted(value for value, _key in mails) == everything
    effects = {effect["value"]: str(effect["_id"]) for effect in shop.db.effects.find()}
    for result in shop.db.results.find():
        assert (result["effect"], result["paid"]) == (effects[result["value"]], "Decimal('20.00')")


def test_release_0_3_finishes_what_this_release_has_begun(
    own_kafka, mongod, admin, tmp_path, request
):
    database = admin[DATABASE]
    request.addfinalizer(lambda: admin.drop_database(database))
    uri = f"mongodb://127.0.0.1:{mongod.port}/{DATABASE}?directConnection=true"
    stages_0_3.create_topics(own_kafka)
    begun = processes.call("stages_0_3:begin", uri, own_kafka.address)
    database.orders.delete_many({})
    items = list(database.saferetry_outbox.find())

    old = str(releases.extract("0.3", tmp_path))
    finished = processes.call("stages_0_3:finish", uri, own_kafka.address, PYTHONPATH=old)

    assert finished["executions"] == []
    assert finished["results"] == begun["results"]
    states = [letter["state"] for letter in finished["listed"]]
    assert states == ["waiting", "redriven", "waiting", "ahead"]
    redriven = sorted(effect["origin"] for effect in database.orders.find())
    assert redriven == ["orders/0/1", "orders/0/4"]
    calls = sorted((name, key) for name, key, _arguments in finished["calls"])
    assert calls == sorted((item["call"], item["id"]) for item in items if "call" in item)
    assert [name for name, _key in calls] == ["charge", "notify", "send_mail", "ship"]
    values = [message.value() for message in read_to_end(own_kafka, outbox_0_3.TOPIC)]
    assert values == [b"opened", '{"note": "café"}'.encode(), b"\x00\xff", None, b"closed"]
