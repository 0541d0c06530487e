"""`saferetry status` counts the messages behind an open Kafka transaction, and is not alarmed."""

import pytest
from confluent_kafka import Producer

from saferetry._tools.inspection import progress
from tests.support import PATIENCE, eventually
from tests.tools.cli.inspected import REFERENCE, expose
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import store_offset, text_of
from tests.tools.cli.status_reports import add_handler, app, produce, status

__all__ = ["app", "expose"]

pytestmark = pytest.mark.apache_kafka

FOLLOWING = 1_500
END = 2 + FOLLOWING


@pytest.fixture
def producer(shop, app):
    """Has a transaction open at offset 1, and other producers' messages follow."""
    add_handler(shop, app)
    produce(shop, "before")
    producer = Producer(
        {"bootstrap.servers": shop.kafka.address, "transactional.id": shop.name, "log_level": 0}
    )
    producer.list_topics(shop.name, PATIENCE)
    producer.init_transactions(PATIENCE)
    producer.begin_transaction()
    producer.produce(shop.name, b"open")
    assert producer.flush(PATIENCE) == 0
    shop.produce(range(FOLLOWING))
    return producer


def topic_and_problems(shop):
    report = status(shop)
    return report["topics"][0], list(report["problems"])


def test_the_lag_includes_the_messages_behind_it_and_a_note_names_its_offset(shop, producer):
    store_offset(shop, 1)
    topic, problems = topic_and_problems(shop)
    assert [(each["end"], each["lag"]) for each in topic["partitions"]] == [(END, FOLLOWING + 1)]
    assert (topic["open_transactions"], problems) == ([{"partition": 0, "offset": 1}], [])
    result = run_cli("status", REFERENCE, "--kafka", shop.kafka.address)
    assert f"NOTE: A Kafka transaction is open in {shop.name}/0 at offset 1." in text_of(result)
    assert result.exit_code == 0

    producer.commit_transaction(PATIENCE)
    eventually(lambda: topic_and_problems(shop)[0]["open_transactions"] == [])


@pytest.mark.usefixtures("producer")
def test_only_an_offset_beyond_all_messages_means_a_truncated_log(shop):
    store_offset(shop, END - 10)  # as a `read_uncommitted` consumer has left it
    topic, problems = topic_and_problems(shop)
    assert (topic["partitions"][0]["lag"], problems) == (10, [])

    store_offset(shop, END + 1)
    assert f"ends at offset {END}," in status(shop)["problems"]["log_truncated"]["summary"]


def test_a_new_group_at_latest_still_gets_the_transactions_messages(shop, app, producer):
    with shop.running(app, **{"auto.offset.reset": "latest"}):
        eventually(lambda: shop.stored_offsets)
        assert shop.stored_offsets == {0: 1}
        producer.commit_transaction(PATIENCE)
        eventually(lambda: shop.effects)
    assert shop.effects[0] == "open"


def test_a_message_that_arrives_during_the_report_is_no_open_transaction(shop, app, monkeypatch):
    add_handler(shop, app)
    store_offset(shop, 0)
    log_ranges = progress.log_ranges

    def after_another_message(*arguments):
        produce(shop, "new")
        return log_ranges(*arguments)

    monkeypatch.setattr(progress, "log_ranges", after_another_message)
    topic, _ = topic_and_problems(shop)
    assert (topic["open_transactions"], topic["partitions"][0]["end"]) == ([], shop.produced[0])
