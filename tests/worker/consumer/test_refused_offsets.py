"""An offset whose log has changed is refused until a seek, by `run` and `status` alike."""

import json
import shutil
import threading
from contextlib import ExitStack
from dataclasses import replace

import pytest
from confluent_kafka import Message, TopicPartition
from pymongo import WriteConcern

from saferetry._worker.consumer.offsets.landmark import Landmark, LandmarkHistory
from saferetry._worker.consumer.polling.topic_watch import TopicWatch
from saferetry._worker.kafka.cluster import Cluster, ClusterInfo
from saferetry.errors import SafeRetryError
from tests.support import eventually, random_name
from tests.support.broker import Broker
from tests.support.group import TIMEOUT, group_client, numbers, once_available
from tests.support.kraft import OTHER_CLUSTER_ID, KraftCluster
from tests.support.shop import Shop
from tests.tools.cli.inspected import REFERENCE, expose
from tests.tools.cli.runner import run_cli
from tests.worker.consumer.offsets import present_as, produce_anew

__all__ = ["expose", "present_as"]

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]


class Operator:
    """Runs a shop's consumer and the commands."""

    def __init__(self, shop, expose):
        self.shop = shop
        self.offsets = shop.db.get_collection(
            "saferetry_progress", write_concern=WriteConcern("majority")
        )
        self.app = shop.app()
        shop.add_insert_handler(self.app)
        self._expose = expose

    def produce(self, *bounds):
        for value in range(*bounds):  # the embedded broker's end offset counts batches
            self.shop.produce([value])

    def consume_through(self, value):
        with self.shop.running(self.app) as run:
            eventually(lambda: run.done() or str(value) in self.shop.effects, TIMEOUT)

    def command(self, name, *arguments):
        self._expose(self.app)
        return run_cli(name, REFERENCE, *arguments, "--kafka", self.shop.kafka.address)

    def seek(self, offset):
        result = self.command("seek", self.shop.name, "--from", str(offset), "--yes")
        assert result.exit_code == 0, result.output
        return " ".join(result.output.split())

    def problems(self):
        report = json.loads(self.command("status", "--json").stdout)
        return [problem["kind"] for problem in report["problems"]]

    def assert_refused(self, kind, text):
        before = self.shop.effects
        assert kind in self.problems()
        with pytest.raises(SafeRetryError, match=text), self.shop.running(self.app) as run:
            eventually(lambda: run.done() or self.shop.effects != before, TIMEOUT)
        assert self.shop.effects == before


@pytest.fixture
def operator(shop, expose):
    return Operator(shop, expose)


def commit_offset(shop, offset, metadata=""):
    with group_client(shop) as tool:
        offsets = [TopicPartition(shop.name, 0, offset, metadata=metadata)]
        once_available(lambda: tool.commit(offsets=offsets, asynchronous=False))


# Mirrors


@pytest.mark.parametrize("way_out", ["seek", "group offset"])
def test_each_return_from_a_mirror_needs_a_seek(operator, present_as, way_out):
    present_as("first")
    operator.produce(2)
    operator.consume_through(1)
    present_as("mirror")
    operator.produce(2, 4)
    if way_out == "seek":
        assert "on the Kafka cluster first" in operator.seek(2)
    else:
        commit_offset(operator.shop, 2)
    assert "other_cluster" not in operator.problems()
    operator.consume_through(3)

    for cluster, former, offset in [("first", "mirror", 4), ("mirror", "first", 5)]:
        present_as(cluster)
        operator.produce(offset, offset + 1)
        operator.assert_refused("other_cluster", f"moved to the cluster {former}.*saferetry seek")
        operator.seek(offset)
        assert operator.problems() == []
        operator.consume_through(offset)
    assert operator.shop.effects == numbers(6)


def test_a_consumer_that_still_runs_on_the_former_cluster_stops(operator, present_as, monkeypatch):
    present_as("first")
    operator.produce(1)
    with (
        pytest.raises(SafeRetryError, match="moved to"),
        operator.shop.running(operator.app) as run,
    ):
        eventually(lambda: operator.shop.stored_offsets == {0: 1}, TIMEOUT)
        with monkeypatch.context() as patch:
            describe = "saferetry._worker.consumer.admin.seek.describe_cluster"
            patch.setattr(describe, lambda kafka, topics: as_mirror(Cluster(kafka, topics)))
            operator.seek(1)
        operator.produce(1, 2)
        eventually(lambda: run.done() or "1" in operator.shop.effects, TIMEOUT)
    assert operator.shop.effects == ["0"]


def as_mirror(cluster):
    topics = cluster.describe().topics.items()
    return ClusterInfo("mirror", {name: replace(each, topic_id="copy") for name, each in topics})


def test_a_new_cluster_id_of_the_same_log_is_no_move(operator, present_as):
    for offset, cluster in enumerate(["first", "renamed"]):
        present_as(cluster, "topic")
        operator.produce(offset, offset + 1)
        operator.consume_through(offset)
    assert operator.shop.effects == numbers(2)


@pytest.mark.apache_kafka
def test_a_topic_that_was_recreated_while_the_app_was_away_needs_a_seek(operator, present_as):
    present_as("first")
    operator.produce(2)
    operator.consume_through(1)
    present_as("mirror")
    operator.assert_refused("other_cluster", "cluster first, not on this one")
    operator.seek(2)
    present_as("first", "refilled from the mirror")
    operator.assert_refused("other_cluster", "cluster mirror, not on this one")
    operator.seek(2)
    operator.produce(2, 3)
    operator.consume_through(2)
    assert operator.shop.effects == numbers(3)


@pytest.mark.apache_kafka
def test_the_return_from_a_real_mirror_is_refused_despite_its_copied_group_offset(operator):
    shop, first = operator.shop, operator.shop.kafka
    shop.produce(range(30))
    operator.consume_through(29)
    with Broker(KraftCluster(cluster_id=OTHER_CLUSTER_ID)) as shop.kafka:
        shop.kafka.create_topic(shop.name)
        shop.produce(range(50))
        operator.seek(30)
        operator.consume_through(49)
        with group_client(shop) as tool:
            (copied,) = once_available(tool.committed, [TopicPartition(shop.name, 0)], TIMEOUT)

    shop.kafka = first
    shop.produce(range(30, 55))
    commit_offset(shop, 50, copied.metadata)
    operator.assert_refused("other_cluster", "up to offset 30 on this Kafka cluster")
    operator.seek("committed")
    operator.consume_through(54)
    assert shop.effects == numbers(55)


# Truncated logs


@pytest.mark.apache_kafka
def test_a_broker_that_is_restored_from_a_snapshot_is_refused_however_far_its_log_has_grown(
    mongod, admin, expose, tmp_path, monkeypatch
):
    cluster = KraftCluster()
    (node,) = cluster.nodes
    is_refilled = threading.Event()
    with Broker(cluster) as broker, ExitStack() as stack:
        operators = []
        for _ in range(3):
            shop = Shop(broker, mongod.uri, admin, random_name("test"))
            stack.callback(admin.drop_database, shop.db)
            stack.callback(shop.close)
            broker.create_topic(shop.name)
            shop.produce(range(20))
            operators.append(Operator(shop, expose))
        while_short, after_growth, throughout = operators

        # Each start from this snapshot gets the same leader epoch.
        data = broker._folder / "0" / "data"
        node.stop()
        shutil.copytree(data, tmp_path / "snapshot")
        node.start()
        for each in operators:
            produce_anew(each.shop, range(20, 30))
        while_short.consume_through(29)
        after_growth.consume_through(29)

        running = throughout.shop.running(throughout.app, **{"reconnect.backoff.max.ms": 500})
        with pytest.raises(SafeRetryError, match="truncated"), running as run:
            eventually(lambda: "29" in throughout.shop.effects, TIMEOUT)
            with monkeypatch.context() as patch:
                is_held = hold_after_outage(patch, is_refilled)
                node.kill()
                shutil.rmtree(data)
                shutil.copytree(tmp_path / "snapshot", data)
                assert is_held.wait(TIMEOUT)
                node.start()
                produce_anew(throughout.shop, range(30, 45))
                is_refilled.set()
            eventually(lambda: run.done() or "44" in throughout.shop.effects, TIMEOUT)

        while_short.assert_refused("log_truncated", "truncated")
        for each in (while_short, after_growth):
            produce_anew(each.shop, range(30, 45))
        for each in operators:
            each.assert_refused("log_truncated", "truncated.*saferetry seek")
            each.seek(20)
            each.consume_through(44)
            assert each.shop.effects == numbers(45)
            assert each.problems() == []


def hold_after_outage(patch, until):
    """Hold up a consumer that has noticed an outage, so that the producers are faster."""
    is_held = threading.Event()
    check = TopicWatch._check

    def check_later(watch):
        if not watch.is_reachable:
            is_held.set()
            until.wait(5 * TIMEOUT)
        return check(watch)

    patch.setattr(TopicWatch, "_check", check_later)
    return is_held


@pytest.mark.apache_kafka
def test_a_refusal_outlasts_the_growth_of_a_log_in_which_no_message_is_known(operator):
    operator.produce(2)
    operator.consume_through(1)
    operator.offsets.update_one({"next": 2}, {"$set": {"next": 4}})  # as release 0.2 leaves it
    operator.assert_refused("log_truncated", "end at offset 2, but messages up to 4")
    operator.produce(2, 6)
    operator.assert_refused("log_truncated", "end at offset 2, but messages up to 4")
    operator.seek(4)
    operator.consume_through(5)
    assert operator.shop.effects == numbers(2) + numbers(4, 6)


def test_another_message_in_the_place_of_the_last_processed_one_is_refused(operator):
    operator.produce(2)
    operator.consume_through(1)
    operator.produce(2, 4)
    assert operator.problems() == []
    operator.offsets.update_one({"next": 2}, {"$inc": {"last.timestamp": -1}})
    operator.assert_refused("log_truncated", "another message in the place")

    skip = ("--partition", "0", "--through", "2", "--dead-letter-topic", operator.shop.dead)
    assert "truncated" in str(
        operator.command("skip", operator.shop.name, *skip, "--yes").exception
    )
    operator.seek(2)
    operator.consume_through(3)
    assert operator.shop.effects == numbers(4)


@pytest.mark.apache_kafka
@pytest.mark.parametrize("cause", ["retention", "compaction"])
def test_a_log_that_has_dropped_the_last_processed_message_is_not_refused(operator, cause, caplog):
    shop = operator.shop
    if cause == "compaction":
        shop.kafka.admin.delete_topics([shop.name])[shop.name].result(TIMEOUT)
        eager = {"segment.ms": "100", "min.cleanable.dirty.ratio": "0"}
        shop.kafka.create_topic(shop.name, config={"cleanup.policy": "compact", **eager})
    for value in (b"0", b"1"):
        shop.kafka.produce(shop.name, value, key=value)
    operator.consume_through(1)

    def is_compacted():
        shop.kafka.produce(shop.name, b"2", key=b"1")
        return [each.offset() for each in shop.read(shop.name, 2)] != [0, 1]

    if cause == "compaction":
        eventually(is_compacted, TIMEOUT, interval=0.5)
    else:
        (deletion,) = shop.kafka.admin.delete_records([TopicPartition(shop.name, 0, 2)]).values()
        deletion.result(TIMEOUT)
    shop.kafka.produce(shop.name, b"3", key=b"3")
    assert operator.problems() == []
    operator.consume_through(3)
    assert [value for value in shop.effects if value != "2"] == ["0", "1", "3"]
    assert "deleted" not in caplog.text


def test_the_history_has_the_last_message_before_any_offset_that_can_still_be_stored():
    history = LandmarkHistory(Landmark(4, 40))
    offsets = [3, 4, *range(7, 100)]  # fetched again from a pending dead letter, then a gap
    history.record([Message(offset=each, timestamp=(1, 1_000 + each)) for each in offsets])
    found = [history.before(offset) for offset in (4, 5, 7, 8)]
    assert found == [None, Landmark(4, 40), Landmark(4, 40), Landmark(7, 1_007)]
    history.forget_below(90)
    assert [history.before(offset) for offset in (89, 90)] == [None, Landmark(89, 1_089)]
