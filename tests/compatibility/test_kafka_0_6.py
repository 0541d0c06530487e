"""The held messages and the presence that a crashed worker of 0.6 or a later release left keep their meaning."""

import datetime as dt

import pytest

from tests.compatibility import consumer_0_6 as service
from tests.compatibility import reports_0_4, stages_0_6
from tests.compatibility.harness.kafka_fixtures import database, kafka
from tests.compatibility.harness.release import each_release_since
from tests.support.topic_reader import read_to_end

__all__ = ["database", "kafka"]

pytestmark = pytest.mark.slow  # starts and stops many consumers

release = each_release_since("0.6")


@pytest.mark.parametrize(("minutes_left", "is_reported"), [(60, False), (-60, True)], ids=["current", "expired"])
def test_a_workers_presence_tells_a_neighbour_from_a_former_name(database, minutes_left, is_reported):
    until = dt.datetime.now(dt.UTC) + dt.timedelta(minutes=minutes_left)
    query = {"_id.app": service.app.name, "running.until": {"$type": "date"}}
    assert database.saferetry_progress.update_one(query, {"$set": {"running.$[].until": until}}).modified_count == 1
    (status,) = reports_0_4.run(("status", f"{service.__name__}:neighbour"))["output"]
    assert any(each["kind"] == "other_app" and service.app.name in each["summary"] for each in status["problems"]) == is_reported


@pytest.mark.apache_kafka
@pytest.mark.parametrize(("has_moved", "expected"), [(False, [b"c"]), (True, [b"a", b"b", b"c"])], ids=["same cluster", "another cluster"])
def test_held_messages_are_sent_again_only_to_another_cluster(database, kafka, has_moved, expected):
    items = list(database.saferetry_outbox.find({"topic": service.SHIPPED}))
    ids = {item["value"]: item["id"].encode() for item in items}
    last_held = max(item["held"]["last"] for item in items if "held" in item)
    kafka.produce_many(service.SHIPPED, [b"earlier"] * (last_held + 1))  # moves the stable offset past the held messages
    before = len(read_to_end(kafka, service.SHIPPED))
    if has_moved:
        database.saferetry_relay.update_one({"_id": service.app.name}, {"$set": {"batch.cluster": "another"}})

    stages_0_6.finish_work(database, kafka)

    sent = [(each.value(), dict(each.headers())["saferetry-id"]) for each in read_to_end(kafka, service.SHIPPED)[before:]]
    assert sent == [(value, ids[value]) for value in expected]
