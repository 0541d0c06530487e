"""Release 0.4 works beside this one, and continues its work after a downgrade."""

import json
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests import compatibility
from tests.compatibility import consumer_0_4, outbox_0_3, processes, reports_0_4, stages_0_4
from tests.compatibility.handlers_0_2 import DATABASE
from tests.compatibility.upgrade import releases
from tests.compatibility.upgrade.test_rolling_0_2 import PARTITIONS, PATIENCE
from tests.compatibility.upgrade.test_rolling_0_3 import OutboxDeployment
from tests.support import eventually
from tests.support.broker import Process
from tests.support.shop import consumer_settings
from tests.support.topic_reader import read_to_end

pytestmark = [pytest.mark.history, pytest.mark.apache_kafka, pytest.mark.timeout(600)]
PROGRAM = str(Path(compatibility.__file__).with_name("program_0_4.py"))


class BatchDeployment(OutboxDeployment):
    def start(self, member, source):
        kafka = json.dumps(consumer_settings(self.shop.kafka, {"session.timeout.ms": 6_000}))
        command = [sys.executable, PROGRAM, self._role, self._uri, self.shop.name, member, kafka]
        process = Process(command, self._folder / f"{member}.log", {"PYTHONPATH": str(source)})
        process.start()
        self._cleanup.callback(process.kill)
        self.members[member] = process


@pytest.mark.parametrize("role", ["caller", "consumer"])
def test_an_upgrade_and_a_downgrade_do_all_work_once(role, open_shop, uri, tmp_path):
    roll_up_and_back("0.4", role, open_shop(partitions=PARTITIONS), uri, tmp_path)


def roll_up_and_back(release, role, shop, uri, tmp_path):
    placed = f"{shop.name}.placed"
    shop.kafka.create_topic(placed)
    shop.db.create_collection("effects")
    old = releases.extract(release, tmp_path)
    new = releases.CURRENT
    with ExitStack() as cleanup:
        deployment = BatchDeployment(role, shop, uri, tmp_path, cleanup)
        for number, source in enumerate([old, old, new, new, old, old]):
            if len(deployment.members) == 2:
                deployment.stop_oldest()
            deployment.start(str(number), source)
            eventually(deployment.all_members_share_a_round, PATIENCE)
            effect = shop.db.effects.find_one({"member": str(number)})
            assert effect["source"].startswith(str(source))

    everything = list(range(deployment.submitted))
    assert sorted(map(int, shop.effects)) == everything
    published = [json.loads(each.value())["number"] for each in read_to_end(shop.kafka, placed)]
    assert sorted(published) == everything
    mails = {(int(mail["value"]), mail["key"]) for mail in shop.db.mails.find()}
    assert sorted(value for value, _key in mails) == everything


def test_release_0_4_finishes_what_this_release_has_begun(
    own_kafka, mongod, admin, tmp_path, request
):
    database = admin[DATABASE]
    request.addfinalizer(lambda: admin.drop_database(database))
    uri = f"mongodb://127.0.0.1:{mongod.port}/{DATABASE}?directConnection=true"
    stages_0_4.create_topics(own_kafka)
    begun = processes.call("stages_0_4:begin", uri, own_kafka.address)
    items = list(database.saferetry_outbox.find())

    old = str(releases.extract("0.4", tmp_path))
    finished = processes.call("stages_0_4:finish", uri, own_kafka.address, PYTHONPATH=old)

    assert finished["executions"] == []
    assert finished["results"] == begun["results"]
    for released, current in zip(finished["reports"], begun["reports"], strict=True):
        if released["name"] != "status of an outbox":  # its items may be overdue by now
            assert list(reports_0_4.differences(released, current, released["name"])) == []
    assert_all_is_delivered(database, own_kafka, items, finished["calls"])


def assert_all_is_delivered(database, kafka, items, calls):
    sent = [
        f"{topic}/{offset}"
        for topic, amounts in consumer_0_4.MESSAGES.items()
        for offset in range(len(amounts))
    ]
    sent.remove("sales/3")  # discarded
    assert sorted(effect["origin"] for effect in database.sales.find()) == sorted(sent)
    made = sorted((name, key) for name, key, _arguments in calls)
    assert made == sorted((item["call"], item["id"]) for item in items if "call" in item)
    values = [message.value() for message in read_to_end(kafka, outbox_0_3.TOPIC)]
    assert values == [b"opened", '{"note": "café"}'.encode(), b"\x00\xff", None, b"closed"]
