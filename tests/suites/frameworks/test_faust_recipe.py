"""The recipe for Faust, on Apache Kafka."""

import re

import pytest

from tests.suites.frameworks.kafka_run import ROLLED_BACK, SESSION, KafkaRun
from tests.suites.frameworks.proof import ROUND, edited, recipe

pytestmark = [pytest.mark.framework, pytest.mark.apache_kafka]

PROGRAM = recipe("faust_shop.py")


class FaustRun(KafkaRun):
    environment = "faust"

    def adapt(self, program, member):
        times = {
            "broker_session_timeout": SESSION["session.timeout.ms"] / 1000,
            "broker_heartbeat_interval": SESSION["heartbeat.interval.ms"] / 1000,
        }
        replacements = {
            "localhost:9092": self.kafka.address,
            'id="shop"': f"id={self.name!r}, **{times}",
            '"orders"': repr(self.name),
        }
        return edited(program, replacements)

    def launch(self, file):
        # Without this option Faust listens on all interfaces, even if `web_enabled` is false.
        return [*super().launch(file), "worker", "--without-web"]


def test_faust_applies_each_message_once(site, kafka):
    with FaustRun(PROGRAM, site, kafka) as run:
        assert not run.meet_all_faults()


def test_an_error_that_leaves_the_loop_skips_its_message(site, kafka):
    leave = "logging.error('failed item %s', json.loads(event.message.value)['item']); raise"
    with FaustRun(edited(PROGRAM, {"os._exit(1)": leave}), site, kafka) as run:
        run.begin_with_a_failed_call()
        run.wait_for("a later order", lambda: len(run.stored()) > ROUND)
        [member] = run.fleet.members
        failed = re.findall(r"failed item (\d+)", run.log(member))
        assert failed[0] not in run.stored()


def test_default_processing_guarantee_applies_a_message_that_was_rolled_back(site, kafka):
    program = edited(PROGRAM, {'processing_guarantee="exactly_once",': ""})
    with FaustRun(program, site, kafka) as run:
        run.roll_back_a_message()
        run.begin()
        assert run.stored()[ROLLED_BACK] == 1
