"""The recipe for Quix Streams, on Apache Kafka. Each message is expanded into two equal rows."""

import subprocess

import pytest
from confluent_kafka import Producer

from tests.suites.chaos.harness import Damage
from tests.suites.frameworks.kafka_run import SESSION, KafkaRun
from tests.suites.frameworks.proof import ROUND, TIMEOUT, edited, on_plain_pymongo, recipe
from tests.support.manual import ROOT

pytestmark = [pytest.mark.framework, pytest.mark.apache_kafka]

PROGRAM = recipe("quix_shop.py")
MAIN = 'if __name__ == "__main__":'
EXACTLY_ONCE = 'processing_guarantee="exactly-once",'
SINK = "    sdf.sink(OrderSink())"
NEVER = 3_600  # seconds between checkpoints
REPORTING_SINK = """
class ReportingSink(OrderSink):
    def add(self, *args, **kwargs):
        super().add(*args, **kwargs)
        print("The sink has a row.")

    def flush(self):
        try:
            super().flush()
        finally:
            print("The flush has ended.")


"""
PAUSING_SINK = """
from quixstreams.sinks import BatchingSink, SinkBackpressureError


class PausingSink(BatchingSink):
    has_paused = False

    def write(self, batch):
        if not self.has_paused:
            self.has_paused = True
            raise SinkBackpressureError(retry_after=0)


"""


def recipe_of_0_14():
    """Return that release's sink, in an application with the settings that its page named."""
    page = subprocess.check_output(["git", "show", "60526d3:docs/frameworks.md"], cwd=ROOT).decode()
    application = edited(PROGRAM[PROGRAM.index(MAIN) :], {EXACTLY_ONCE: ""})
    return f"from quixstreams import Application\n{recipe('quix_shop.py', page)}\n{application}"


class QuixRun(KafkaRun):
    environment = "quix"
    orders_per_message = 2
    commit_interval = 1  # seconds
    settings = SESSION

    def payload(self, item):
        return {"orders": [{"item": item}] * self.orders_per_message}

    def adapt(self, program, member):
        # Kafka sorts the members by their client's id, so the oldest keeps the first partition.
        client_id = f"consumer-{len(self.exits) + len(self.fleet.members)}"
        settings = {**self.settings, "client.id": client_id}
        options = {
            "consumer_group": self.name,
            "commit_interval": self.commit_interval,
        }
        if EXACTLY_ONCE in program:
            options["producer_extra_config"] = {"transactional.id": member}
        replacements = {
            "localhost:9092": self.kafka.address,
            'consumer_group="shop"': f"**{options}",
            "consumer_extra_config={": f"consumer_extra_config={{**{settings}, ",
            '"carts"': repr(self.name),
        }
        return edited(program, replacements)

    def kill(self, member):
        """Also abort the member's Kafka transaction, as the broker would after a minute."""
        super().kill(member)
        settings = {"bootstrap.servers": self.kafka.address, "transactional.id": member}
        Producer({**settings, "log_level": 0}).init_transactions(TIMEOUT)


def test_quix_streams_applies_each_message_once(site, kafka):
    with QuixRun(PROGRAM, site, kafka) as run:
        assert not run.meet_all_faults()


def test_quix_streams_stops_at_a_damaged_batch(site, own_kafka):
    with QuixRun(PROGRAM, site, own_kafka) as run:
        assert run.meet_a_damaged_batch() <= {"before"}


def test_plain_pymongo_doubles_rows_after_a_kill(site, kafka):
    with QuixRun(on_plain_pymongo(PROGRAM), site, kafka) as run:
        run.begin()
        run.wait_until_acknowledged()
        run.kill_after_a_commit()
        assert run.finish().doubled


def test_pause_by_another_sink_doubles_no_row(site, kafka):
    pausing = {MAIN: PAUSING_SINK + MAIN, SINK: f"    sdf.sink(PausingSink())\n{SINK}"}
    with QuixRun(edited(PROGRAM, pausing), site, kafka) as run:
        run.begin()
        assert not run.finish()
        assert any("Backpressure" in run.log(member) for member in [*run.exits, *run.fleet.members])


class GroupingRun(QuixRun):
    """Its pipeline has a `group_by`, which sends each row through a second topic."""

    def adapt(self, program, member):
        program = edited(program, {SINK: f'    sdf = sdf.group_by("item")\n{SINK}'})
        return super().adapt(program, member)

    def repartitioned(self):
        topics = self.kafka.admin.list_topics(timeout=TIMEOUT).topics
        prefix = f"repartition__{self.name}"
        return sum(self.length_of(topic) for topic in topics if topic.startswith(prefix))

    def wait_for_a_further_round(self):
        """Rows keep their order, so each partition's earlier rows are then stored too."""
        self.wait_until_acknowledged()
        self.produce()
        self.wait_until_stored()


@pytest.mark.parametrize(
    ("program", "damage"),
    [
        pytest.param(lambda: PROGRAM, Damage(), id="recipe"),
        pytest.param(recipe_of_0_14, Damage(doubled=2 * ROUND), id="recipe of 0.14"),
    ],
)
def test_kill_after_group_by_has_sent_its_rows(program, damage, site, kafka):
    with GroupingRun(program(), site, kafka) as run:
        run.commit_interval = NEVER
        run.produce()
        run.fleet.start()
        run.wait_for("the repartitioned rows", lambda: run.repartitioned() == 2 * ROUND)
        run.kill(*run.fleet.members)
        assert run.unacknowledged() == ROUND

        run.commit_interval = QuixRun.commit_interval
        run.fleet.start()
        run.wait_for_a_further_round()
        assert run.damage() == damage


class AbandoningRun(QuixRun):
    """Its first consumer flushes only in a rebalance, for 6 seconds at most, and when it stops."""

    commit_interval = NEVER
    settings = SESSION | {"max.poll.interval.ms": 30_000}

    def adapt(self, program, member):
        reporting = {"sink(OrderSink())": "sink(ReportingSink())", MAIN: REPORTING_SINK + MAIN}
        return super().adapt(edited(program, reporting), member)

    def wait_for_line(self, member, line, times=1):
        """Wait for a consumer to print a line, or to exit.

        With "exactly-once", Quix has no time left to abort its transaction after it has abandoned
        a flush. On a busy machine it then exits, and another consumer gets the messages.
        """
        self.wait_for(
            repr(line), lambda: member in self.exits or self.log(member).count(line) >= times
        )


@pytest.mark.parametrize(
    ("program", "damage"),
    [
        pytest.param(lambda: PROGRAM, Damage(), id="recipe"),
        pytest.param(recipe_of_0_14, Damage(missing=2 * ROUND), id="recipe of 0.14"),
    ],
)
def test_rebalance_abandons_a_flush_that_outlasts_an_outage(program, damage, site, kafka):
    with AbandoningRun(program(), site, kafka) as run:
        run.partitions = [0]
        run.produce()
        run.fleet.start()
        (first,) = run.fleet.members
        run.wait_for_line(first, "The sink has a row.", times=2 * ROUND)
        run.commit_interval = QuixRun.commit_interval  # for the other consumers
        with run.outage():
            run.fleet.start()
            run.wait_for_line(first, "flush timed out")
            run.produce()
            # The first round is delivered again.
            run.wait_for_line(first, "The sink has a row.", times=3 * 2 * ROUND)
            assert "flush timed out" in run.log(first)
            assert "The flush has ended." not in run.log(first)
        run.wait_for_line(first, "The flush has ended.")
        assert first in run.exits or run.fleet.stop(first) == 0
        assert run.finish() == damage
