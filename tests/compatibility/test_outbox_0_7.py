"""A relay continues what a crashed relay of 0.7 or a later release had announced in its lease."""

import pytest

from tests.compatibility import stages_0_7
from tests.compatibility.harness.kafka_fixtures import database, kafka
from tests.compatibility.harness.release import each_release_since
from tests.compatibility.outbox_0_7 import APPS
from tests.support.topic_reader import read_to_end

__all__ = ["database", "kafka"]

pytestmark = pytest.mark.apache_kafka

release = each_release_since("0.7")


@pytest.mark.parametrize(("field", "expected"), [("given_up", [b"c"]), ("releasing", [b"a", b"b", b"c"])])
def test_an_unsent_batch_is_sent_and_held_messages_only_if_their_release_had_begun(database, kafka, field, expected):
    app = APPS[field]
    assert field in database.saferetry_relay.find_one({"_id": app.name})["batch"]
    items = list(database.saferetry_outbox.find({"app": app.name}))
    ids = {item["value"]: item["id"].encode() for item in items}
    before = 1 + max(item["held"]["last"] for item in items if "held" in item)
    kafka.produce_many(app.name, [b"earlier"] * before)  # lets the held messages pass for arrived ones

    stages_0_7.empty_outbox(app, database, kafka)

    sent = [(each.value(), dict(each.headers())["saferetry-id"]) for each in read_to_end(kafka, app.name)[before:]]
    assert sent == [(value, ids[value]) for value in expected]
