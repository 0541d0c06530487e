"""An outage gives a few log lines that name its cause."""

import logging
import re

import pytest

from saferetry._worker.kafka.logs import librdkafka_log
from tests.tools.cli.project import project
from tests.worker.outbox.publisher import Publisher

__all__ = ["project"]

pytestmark = pytest.mark.extended


def test_failed_connections_are_not_logged_one_by_one(open_shop, own_kafka, mongod, project):
    shop = open_shop(own_kafka)
    module = project.module(f"""
        from saferetry._worker.outbox.relay import loop

        loop._PROBLEM_GRACE = 0
        kafka = {{
            "bootstrap.servers": {own_kafka.address!r},
            "reconnect.backoff.max.ms": 100,
            "error_cb": lambda error: print("failed:", error.name(), flush=True),
        }}
        app = App({shop.name!r}, database={shop.db.name!r})
        app.topic({shop.name!r}, dead_letters={shop.dead!r})(lambda message: None)
    """)
    command = "run", f"{module}:app", "--kafka", f"{module}:kafka"
    with project.worker(*command, MONGODB_URI=mongod.uri) as worker:
        worker.wait_until(lambda: "is waiting for partitions" in worker.log)
        own_kafka.kill()
        Publisher(shop).publish("a")
        for cause in "cannot send: Kafka does not answer", "cannot reach Kafka", "refused":
            worker.wait_until(lambda cause=cause: cause in worker.log)
        worker.wait_until(lambda: worker.log.count("failed: _ALL_BROKERS_DOWN") > 20)
    assert not re.search(r"^%\d\|", worker.log, re.MULTILINE)  # librdkafka's own format
    assert 1 <= worker.log.count("FAIL [rdkafka#") <= 8  # for each level and minute


def test_each_kind_of_entry_is_logged_once_a_minute(driven_clock, caplog):
    def log_all():
        for level, kind in [(logging.ERROR, "A"), (logging.INFO, "A"), (logging.ERROR, "B")] * 2:
            librdkafka_log.log(level, "%s [%s] %s", kind, "a client", "a text")
        return len(caplog.records)

    caplog.set_level(logging.INFO, "librdkafka")
    assert log_all() == 3
    driven_clock.advance(59)
    assert log_all() == 3
    driven_clock.advance(2)
    assert log_all() == 6
