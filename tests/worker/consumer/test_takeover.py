"""A worker takes over from the application's own loop, and applies no message twice."""

from __future__ import annotations

import datetime as dt
import json
import sys
from collections import Counter
from contextlib import contextmanager
from unittest import mock

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

import saferetry
from saferetry._base.steps import run
from saferetry._worker.consumer.offsets.store import OffsetStore, offsets_collection
from saferetry.testing import feed, make_message
from tests.support import PATIENCE, CommandLog, eventually
from tests.support.driving import Api, done
from tests.support.process import Process
from tests.support.shop import FAST_JOIN_SETTINGS
from tests.worker.consumer.recipe_proof import PROGRAMS, TAKEOVER_RECIPE
from tests.worker.consumer.waiting import both_apis

pytestmark = pytest.mark.extended

SKIPPING = "skipping the messages that your own loop has already applied with add"
COUNT = 12
EVENT_TIME = int(1000 * dt.datetime.now(dt.UTC).timestamp())  # recent, so that retention keeps it


@mock.patch.dict("saferetry._handlers.identity.names._owners", clear=True)  # as in another process
def apply_in_loop(shop, messages, *, name="add", **options):
    """Do what a loop does before it commits."""
    app = shop.app()

    @app.once(name=name, **options)
    def add(message):
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    for message in messages:
        add(message)


def produce(shop, count=COUNT):
    shop.produce(range(count))
    return shop.read(shop.name, count)


def worker(shop, api_name="sync", log=None, **options):
    """Return an app whose handler has the name of the loop's."""
    api = Api(api_name)
    client = saferetry.AsyncMongoClient if api.is_async else saferetry.MongoClient
    listeners = [log] if log else []
    app = shop.app(client=lambda uri, **given: client(uri, event_listeners=listeners, **given))

    async def add(messages):
        for message in messages if options.get("batch") else [messages]:
            await done(
                app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})
            )

    app.topic(shop.name, **options)(api.function(add))
    return app


def assert_applied_once(shop):
    assert sorted(map(int, shop.effects)) == list(range(shop.produced[0]))


def look_ups(log):
    return [each for each in log.commands("find") if each["find"] == "saferetry_records"]


@pytest.mark.parametrize(
    ("api_name", "options"),
    [
        ("sync", {}),
        ("sync", {"max_batch_size": 5}),
        ("sync", {"buffer_writes": True}),
        ("sync", {"transaction": False}),
        ("async", {"batch": True}),
    ],
    ids=str,
)
def test_recorded_messages_are_skipped_in_any_order(shop, caplog, api_name, options):
    messages = produce(shop)
    apply_in_loop(shop, [messages[offset] for offset in (0, 1, 4, 9, 11)])
    shop.consume(worker(shop, api_name, **options))
    assert_applied_once(shop)
    assert caplog.text.count(SKIPPING) == 1


def test_a_record_is_found_beyond_look_ups_that_find_none(shop, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.processing.partition._LOOK_AHEAD", 2)
    apply_in_loop(shop, produce(shop)[-1:])
    shop.consume(worker(shop))
    assert_applied_once(shop)


@both_apis
def test_a_partition_without_records_costs_one_query(shop, api_name):
    neighbours = [make_message("x", topic=shop.name, partition=each) for each in (1, 10)]
    apply_in_loop(shop, neighbours)
    apply_in_loop(shop, produce(shop), name="audit")
    shop.db.effects.delete_many({})
    log = CommandLog()
    shop.consume(worker(shop, api_name, log))
    assert_applied_once(shop)
    assert len(look_ups(log)) == 1


def test_the_look_ups_end_with_the_messages_that_the_loop_can_have_seen(shop):
    apply_in_loop(shop, produce(shop))
    log = CommandLog()
    app = worker(shop, log=log)

    def deliver_one():
        shop.produce([shop.produced[0]])
        eventually(lambda: shop.stored_offsets == shop.produced)

    with shop.running(app):
        eventually(lambda: shop.stored_offsets == shop.produced)
        deliver_one()
        eventually(lambda: app.partitions()[0].end_offset == COUNT + 1)
        deliver_one()
        log.clear()
        deliver_one()
    assert look_ups(log) == []
    assert_applied_once(shop)


def test_each_assignment_looks_again(shop):
    """In a rolling deployment, a partition can go back to a loop, and return."""
    produce(shop, 3)
    app = worker(shop)
    shop.consume(app)
    shop.produce(range(3, COUNT))
    apply_in_loop(shop, shop.read(shop.name, COUNT)[3:7])
    shop.consume(app)
    assert_applied_once(shop)


@pytest.mark.parametrize("has_timestamps", [True, False])
def test_the_records_of_a_deleted_topic_skip_nothing(shop, caplog, has_timestamps):
    earlier = dt.datetime.now(dt.UTC) - dt.timedelta(hours=1)
    timestamp = int(1000 * earlier.timestamp())
    old = [make_message("old", topic=shop.name, offset=n, timestamp=timestamp) for n in range(5)]
    apply_in_loop(shop, old)
    if not has_timestamps:
        update = {"$unset": {"timestamp": ""}, "$set": {"created": earlier}}
        shop.db.saferetry_records.update_many({}, update)
    shop.db.effects.delete_many({})
    produce(shop)
    shop.consume(worker(shop))
    assert_applied_once(shop)
    assert SKIPPING not in caplog.text


def produce_with_fixed_timestamps(shop, values):
    """Produce events that carry their own time, which is the same in each import."""
    producer = Producer({"bootstrap.servers": shop.kafka.address, "log_level": 0})
    for offset, value in enumerate(values):
        producer.produce(shop.name, value.encode(), partition=0, timestamp=EVENT_TIME + offset)
    assert producer.flush(PATIENCE) == 0
    return shop.read(shop.name, len(values))


def recreate_topic(shop):
    shop.kafka.admin.delete_topics([shop.name])[shop.name].result(PATIENCE)
    shop.kafka.create_topic(shop.name)


def commit_as_another_consumer(shop, offset):
    with Consumer({"bootstrap.servers": shop.kafka.address, "group.id": shop.name}) as consumer:
        consumer.commit(offsets=[TopicPartition(shop.name, 0, offset)], asynchronous=False)


def run_until_offsets(shop, expected):
    """Run a worker until these are the stored offsets, under all of the topic's IDs."""

    def offsets():
        return sorted(
            each["next"] for each in shop.db.saferetry_progress.find({"_id.partition": 0})
        )

    with shop.running(worker(shop)) as running:
        eventually(lambda: running.done() or offsets() == expected)


@pytest.mark.slow  # starts several consumers
@pytest.mark.parametrize("is_reset", [False, True], ids=["no commit", "reset by a tool"])
def test_a_recreated_topic_with_the_old_timestamps_is_not_skipped(shop, is_reset):
    apply_in_loop(shop, produce_with_fixed_timestamps(shop, "abc"))
    run_until_offsets(shop, [3])
    recreate_topic(shop)
    produce_with_fixed_timestamps(shop, "xyz")
    if is_reset:
        commit_as_another_consumer(shop, 0)
    run_until_offsets(shop, [3, 3])
    assert shop.effects == list("abcxyz")


@pytest.mark.slow  # starts several consumers
def test_a_loop_that_has_gone_on_with_a_recreated_topic_is_taken_over(shop):
    shop.produce("a")
    run_until_offsets(shop, [1])  # a trial of the worker
    recreate_topic(shop)
    shop.produce("wxy")
    apply_in_loop(shop, shop.read(shop.name, 3))
    commit_as_another_consumer(shop, 1)
    run_until_offsets(shop, [1, 3])
    assert shop.effects == list("awxy")

    # A later assignment no longer finds the loop's commit, but must still find its records.
    shop.produce("z")
    apply_in_loop(shop, shop.read(shop.name, 4)[3:])
    run_until_offsets(shop, [1, 4])
    assert shop.effects == list("awxyz")


def test_a_record_without_a_timestamp_counts_for_a_message_that_is_older(shop):
    apply_in_loop(shop, produce(shop)[:5])
    shop.db.saferetry_records.update_many({}, {"$unset": {"timestamp": ""}})
    shop.consume(worker(shop))
    assert_applied_once(shop)


@pytest.mark.slow  # starts and stops many consumers
def test_a_rebuild_by_seek_skips_nothing(shop):
    apply_in_loop(shop, produce(shop)[:5])
    app = worker(shop)

    def empty_and_seek():
        shop.db.effects.delete_many({})
        offset = shop.db.saferetry_progress.find_one({"_id.partition": 0})
        collection = offsets_collection(shop.db.client, shop.db.name)
        ids = (offset["cluster"], shop.name, shop.name, offset["_id"]["id"])
        run(OffsetStore(collection, *ids, 0).overwrite(0))

    with shop.running(app):
        eventually(lambda: shop.stored_offsets == shop.produced)
        empty_and_seek()
        shop.produce([COUNT])  # with which the running worker notices the seek
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert_applied_once(shop)

    empty_and_seek()
    shop.consume(app)
    assert_applied_once(shop)


@pytest.mark.parametrize("is_same_group", [False, True], ids=["another program", "moved"])
def test_a_namesakes_records_count_only_after_a_loop_in_the_same_group(shop, is_same_group):
    messages = produce(shop)
    app = shop.app()
    written = app.client[shop.db.name]["effects" if is_same_group else "audit"]
    with mock.patch.dict("saferetry._handlers.identity.names._owners", clear=True):

        @app.once()
        def add(message):
            written.insert_one({"value": message.value().decode()})

        for message in messages[:5]:
            add(message)
    group = shop.name if is_same_group else f"{shop.name}-audit"
    with Consumer({"bootstrap.servers": shop.kafka.address, "group.id": group}) as loop:
        loop.commit(messages[1], asynchronous=False)
    shop.consume(worker(shop))
    assert_applied_once(shop)


def test_a_namesakes_records_do_not_count_after_a_tool_has_set_a_workers_offset(shop):
    shop.produce([0])
    shop.consume(worker(shop))
    shop.produce([1, 2, 3])
    messages = shop.read(shop.name, 4)
    app = shop.app()
    with mock.patch.dict("saferetry._handlers.identity.names._owners", clear=True):

        @app.once()
        def add(message):
            app.client[shop.db.name].audit.insert_one({"value": message.value().decode()})

        for message in messages:
            add(message)
    commit_as_another_consumer(shop, 1)
    shop.consume(worker(shop))
    assert shop.effects == ["0", "1", "2", "3"]


def test_a_list_that_is_retried_grows_by_messages_that_arrive_later(shop):
    apply_in_loop(shop, produce(shop, 2)[:1])
    app = shop.app(handler_retry_ms=1)
    lists = []

    @app.topic(shop.name, batch=True, retry_on=LookupError)
    def add(messages):
        lists.append([message.offset() for message in messages])
        if len(messages) == 1:
            raise LookupError("the pair is incomplete")

    with shop.running(app):
        eventually(lambda: lists)
        shop.produce([2])
        eventually(lambda: shop.stored_offsets == shop.produced)
    assert lists[-1] == [1, 2]


def test_a_test_that_feeds_messages_skips_none(shop):
    message = make_message("0", topic=shop.name, offset=0, timestamp=1)
    apply_in_loop(shop, [message])
    feed(worker(shop), shop.name, message)
    assert shop.effects == ["0", "0"]


# The manual's programs, as processes

STRATEGY = '"partition.assignment.strategy": "cooperative-sticky"'
LOOP = PROGRAMS["confluent_loop.py"].replace("settings = {", f"settings = {{{STRATEGY},")
HANDLER = LOOP.partition("settings = {")[0]
RUN = "app.run({'bootstrap.servers': 'localhost:9092', **SESSION})\n"
SAME_FUNCTION = HANDLER.replace("@app.once()", '@app.topic("payments", batch=True)') + RUN
CALLING_THE_OLD = HANDLER + TAKEOVER_RECIPE + RUN


class Billing:
    """Runs variants of the manual's loop, one after the other, from the same file."""

    def __init__(self, shop, uri, folder):
        self.shop = shop
        self.produced = 0
        self._file = folder / "billing.py"
        self._log = folder / "log"
        self._names = {
            "mongodb://localhost:27017/shop?replicaSet=rs0": uri.replace("/?", f"/{shop.db.name}?"),
            "localhost:9092": shop.kafka.address,
            '"group.id"': '**SESSION, "group.id"',
            "SESSION": repr(FAST_JOIN_SETTINGS),
            '"payments"': repr(shop.name),
            '"billing"': repr(shop.name),
        }

    def pay(self, count):
        accounts = range(self.produced, self.produced + count)
        self.shop.produce(json.dumps({"account": each, "cents": 1}) for each in accounts)
        self.produced += count

    @contextmanager
    def running(self, program):
        for old, new in self._names.items():
            program = program.replace(old, new)
        self._file.write_text(program, encoding="utf-8")
        process = Process([sys.executable, str(self._file)], self._log)
        process.start()
        try:
            yield process
        finally:
            process.kill()
            print(self._log.read_text())  # shown if the test has failed

    def run_until(self, program, predicate):
        with self.running(program) as process:
            eventually(lambda: predicate() or process.exit_status is not None, 2 * PATIENCE)
            assert process.exit_status is None

    def is_credited(self):
        return self.shop.db.accounts.count_documents({}) == self.produced

    def assert_credited_once(self):
        assert Counter(each["cents"] for each in self.shop.db.accounts.find()) == {1: self.produced}


def stalled_before_commit(loop):
    call = "            credit(messages)\n"
    assert call in loop
    return loop.replace(call, f"{call}            __import__('time').sleep(600)\n")


@pytest.fixture
def billing(shop, mongod, tmp_path):
    return Billing(shop, mongod.uri, tmp_path)


@pytest.mark.apache_kafka
@pytest.mark.parametrize(
    ("stop", "program"),
    [("SIGTERM", SAME_FUNCTION), ("SIGKILL", SAME_FUNCTION), ("SIGTERM", CALLING_THE_OLD)],
    ids=["SIGTERM", "SIGKILL", "renamed"],
)
def test_a_loop_that_is_stopped_before_its_commit_becomes_a_worker(billing, shop, stop, program):
    billing.pay(40)
    with billing.running(stalled_before_commit(LOOP)) as loop:
        eventually(shop.db.accounts.find_one, 2 * PATIENCE)
        if stop == "SIGTERM":
            loop.terminate(PATIENCE)
    billing.pay(10)
    billing.run_until(program, lambda: shop.stored_offsets == shop.produced)
    billing.assert_credited_once()


@pytest.mark.apache_kafka
def test_a_worker_that_runs_beside_the_loop_takes_over_from_it(billing, shop):
    def members():
        groups = shop.kafka.admin.describe_consumer_groups([shop.name])
        return groups[shop.name].result(PATIENCE).members

    billing.pay(40)
    with billing.running(stalled_before_commit(LOOP)) as loop:
        eventually(shop.db.accounts.find_one, 2 * PATIENCE)
        with billing.running(SAME_FUNCTION):
            eventually(lambda: len(members()) == 2, 2 * PATIENCE)
            loop.terminate(PATIENCE)
            billing.pay(10)
            eventually(lambda: shop.stored_offsets == shop.produced, 2 * PATIENCE)
    billing.assert_credited_once()


@pytest.mark.apache_kafka
def test_a_worker_is_killed_during_the_takeover(billing, shop):
    billing.pay(40)
    messages = shop.read(shop.name, 40)
    app = shop.app()

    @app.once(name="credit")
    def credit(message):
        account = json.loads(message.value())["account"]
        app.client[shop.db.name].accounts.insert_one({"_id": account, "cents": 1})

    for message in messages[:10] + messages[20:30]:
        credit(message)
    body = "    payments = ["
    kill = "    if messages[-1].offset() >= 15:\n        __import__('signal').raise_signal(9)\n"
    in_fives = SAME_FUNCTION.replace("batch=True", "batch=True, max_batch_size=5")
    with billing.running(in_fives.replace(body, kill + body)) as process:
        eventually(lambda: process.exit_status is not None, 2 * PATIENCE)
    assert 10 < shop.stored_offsets[0] < 20
    billing.run_until(SAME_FUNCTION, lambda: shop.stored_offsets == shop.produced)
    billing.assert_credited_once()


@pytest.mark.apache_kafka
def test_a_handler_that_calls_the_old_function_can_become_a_loop_again(billing, shop):
    billing.pay(40)
    billing.run_until(CALLING_THE_OLD, billing.is_credited)
    # As if the kill had come before any commit to Kafka.
    rewound = "consumer.assign([__import__('confluent_kafka').TopicPartition(\"payments\", 0, 0)])"
    billing.pay(10)
    billing.run_until(
        LOOP.replace('consumer.subscribe(["payments"])', rewound), billing.is_credited
    )
    billing.assert_credited_once()


def test_a_handler_that_calls_the_old_function_honours_its_own_keys(shop):
    def key(message):
        return f"order-{message.value().decode()}"

    apply_in_loop(shop, produce(shop)[:5], key=key)
    app = shop.app()

    @app.once(name="add", key=key)
    def add(message):
        app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    @app.topic(shop.name)
    def on_order(message):
        add(message)

    shop.consume(app)
    assert_applied_once(shop)
