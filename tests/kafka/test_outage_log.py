"""An outage gives a few log lines that name its cause."""

from collections import Counter

from confluent_kafka import KafkaError

from tests.outbox.publisher import TIMEOUT, Publisher
from tests.support import eventually


def test_failed_connections_are_not_logged_one_by_one(
    open_shop, own_kafka, caplog, capfd, monkeypatch
):
    monkeypatch.setattr("saferetry._outbox.relay.loop._PROBLEM_GRACE", 0)
    shop = open_shop(own_kafka)
    app, errors = shop.app(), []
    shop.add_insert_handler(app, dead_letters=shop.dead)
    settings = {
        "bootstrap.servers": own_kafka.address,
        "reconnect.backoff.max.ms": 100,
        "error_cb": errors.append,
    }
    monkeypatch.setattr("tests.support.shop.consumer_settings", lambda *_: settings)

    def has_failed_often():
        return sum(error.code() == KafkaError._ALL_BROKERS_DOWN for error in errors) > 20

    with shop.running(app, shutdown_timeout=1):
        eventually(lambda: "waiting for partitions" in str(app.status()) or app.status().ready)
        own_kafka.kill()
        Publisher(shop).publish("a")
        eventually(lambda: "cannot send: Kafka does not answer" in caplog.text, TIMEOUT)
        eventually(lambda: "cannot reach Kafka" in caplog.text and has_failed_often(), TIMEOUT)
    assert "Connection refused" in caplog.text
    assert "rdkafka#" not in capfd.readouterr().err
    kinds = Counter(each.args[0] for each in caplog.records if each.name == "librdkafka")
    assert max(kinds.values(), default=0) <= 2
