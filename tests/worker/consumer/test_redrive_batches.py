"""A redrive uses its topic's batches, and each message still takes effect once."""

import math
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress
from dataclasses import replace

import pytest
from confluent_kafka import Message
from pymongo import WriteConcern
from pymongo.errors import PyMongoError

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry._base.steps import run
from saferetry._worker.consumer.admin.digests import DigestTable
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue
from saferetry._worker.consumer.admin.redriver import Entry
from saferetry._worker.consumer.offsets.letter_state import RedriveState
from saferetry._worker.consumer.processing import batch
from saferetry._worker.consumer.processing.dead_letters import StoredDeadLetter
from saferetry._worker.consumer.processing.redrive_record import RedriveRecords
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.blocking import step_runner_for
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, random_name
from tests.support.commands import CommandLog
from tests.support.failpoints import fail_command

pytestmark = pytest.mark.extended

TOO_LARGE_FOR_CACHE = 388
MODES = {
    "one at a time": {"max_batch_size": 8},
    "buffered": {"max_batch_size": 8, "buffer_writes": True},
    "lists": {"max_batch_size": 8, "batch": True},
}
each_mode = pytest.mark.parametrize("options", MODES.values(), ids=MODES)


class Letters:
    """An app with failed messages. A redrive of given entries needs no broker."""

    def __init__(self, client, database):
        self.name = client.options.pool_options.appname
        self.app = App(self.name, client, database=database.name)
        self.db = database.with_options(write_concern=WriteConcern("majority"))
        self.calls = []
        self.on_message = lambda _number: None
        self._redrives = RedriveRecords(database.client, database.name, self.name)

    def handle(self, **options):
        @self.app.topic("orders", dead_letters="dead", **options)
        def add(given):
            messages = given if options.get("batch") else [given]
            self.calls.append([(each.partition(), each.offset()) for each in messages])
            for number in (int(each.value()) for each in messages):
                self.on_message(number)
                self.app.client[self.db.name].effects.insert_one({"number": number})

    def fail(self, count, partitions=1):
        """Return waiting messages that alternate between the partitions."""
        entries = []
        for number in range(count):
            message = Message("orders", number % partitions, number, None, b"%d" % number)
            letter = StoredDeadLetter(self.name, "KeyError", message, None)
            entries.append(Entry(letter, self._redrives.of(message), RedriveState.WAITING))
        self.db.saferetry_redriven.insert_many(
            {"_id": entry.record.id, "replays": 0, "at": None} for entry in entries
        )
        self.db.saferetry_progress.insert_many(
            {
                "_id": {"app": self.name, "topic": "orders", "id": "", "partition": each},
                "next": count,
            }
            for each in range(partitions)
        )
        self.db.create_collection("effects")
        return entries

    def redrive(self, entries, *callbacks):
        registry = registry_of(self.app)
        kafka = {"bootstrap.servers": "127.0.0.1:1"}
        queue = DeadLetterQueue(self.name, registry.records, registry.topics, kafka)
        return list(queue.redrive(entries, *callbacks))

    def discard(self, entry):
        assert run(self._redrives.discard([entry.record])) == 1

    @property
    def effects(self):
        return [each["number"] for each in self.db.effects.find().sort("$natural")]

    @property
    def marked(self):
        found = self.db.saferetry_redriven.find({"at": {"$ne": None}, "discarded": None})
        return sorted(int(each["_id"]["origin"].rpartition("/")[2]) for each in found)


@pytest.fixture(autouse=True)
def unhurried(monkeypatch):
    monkeypatch.setattr(batch, "_MAX_DURATION", math.inf)


@pytest.fixture
def log():
    return CommandLog()


@pytest.fixture
def letters(mongod, admin, database_name, log):
    with MongoClient(mongod.uri, appName=random_name("redrive"), event_listeners=[log]) as client:
        yield Letters(client, admin[database_name])


def test_buffered_letters_of_many_partitions_share_their_commands(letters, log):
    letters.handle(buffer_writes=True)
    assert letters.redrive(letters.fail(600, partitions=50)) == 600 * [True]
    assert letters.effects == letters.marked == list(range(600))
    assert log.sends() <= 0.2 * 600


def test_an_async_handler_gets_batches_too(mongod, admin, database_name):
    client = AsyncMongoClient(mongod.uri, appName=random_name("redrive"))
    letters = Letters(client, admin[database_name])

    @letters.app.topic("orders", batch=True, dead_letters="dead")
    async def add(numbers: list[int]):
        letters.calls.append(len(numbers))
        await client[database_name].effects.insert_many({"number": each} for each in numbers)

    def close():
        yield client.close

    try:
        assert all(letters.redrive(letters.fail(15)))
    finally:
        step_runner_for(client)(close())
    assert letters.calls == [1, 2, 4, 8]
    assert letters.effects == letters.marked == list(range(15))


def test_a_list_has_ascending_offsets_of_one_partition(letters):
    letters.handle(**MODES["lists"])
    entries = letters.fail(60, partitions=2)
    assert all(letters.redrive(entries[20:] + entries[:20]))
    assert max(map(len, letters.calls)) == 8
    for call in letters.calls:
        assert call == sorted(call)
        assert len({partition for partition, _ in call}) == 1
    assert sorted(letters.effects) == list(range(60))


@each_mode
def test_only_the_message_that_fails_again_stays_waiting(letters, options):
    def reject(number):
        if number in (5, 6, 19):
            raise KeyError(number)

    letters.handle(**options)
    letters.on_message = reject
    blamed = []
    results = letters.redrive(letters.fail(20), lambda entry, _: blamed.append(entry.record.offset))
    assert blamed == [5, 6, 19]
    assert results == [number not in blamed for number in range(20)]
    assert letters.effects == letters.marked == [n for n in range(20) if n not in blamed]


def test_a_message_that_fails_again_runs_no_healthy_one_again(letters):
    def reject(number):
        if number == 5:
            raise KeyError(number)

    letters.handle(max_batch_size=8)
    letters.on_message = reject
    letters.redrive(letters.fail(8))
    assert [offset for ((_, offset),) in letters.calls] == [0, 1, 2, 3, 4, 5, 5, 6, 7]


@each_mode
def test_batches_stay_small_after_an_overflow(letters, admin, caplog, options):
    sizes = []
    with ExitStack() as stack:

        def overflow_at_eight(entries):
            sizes.append(len(entries))
            stack.close()
            if len(entries) == 8:
                failure = {"commands": ["commitTransaction"], "errorCode": TOO_LARGE_FOR_CACHE}
                stack.enter_context(fail_command(admin, app_name=letters.name, times=1, **failure))

        letters.handle(**options)
        assert all(letters.redrive(letters.fail(23), None, overflow_at_eight))
    assert sizes == [1, 2, 4, 8, 4, 4, 4, 4]
    assert letters.effects == letters.marked == list(range(23))
    assert caplog.text.count("did not fit into MongoDB's cache") == 1


def test_a_batch_that_runs_out_of_time_marks_only_what_it_has_delivered(letters, monkeypatch):
    def be_slow(number):
        monkeypatch.setattr(batch, "_MAX_DURATION", -1 if number == 4 else math.inf)

    letters.handle(max_batch_size=8)
    letters.on_message = be_slow
    batches = []
    assert all(letters.redrive(letters.fail(9), None, batches.append))
    assert [each[0].record.offset for each in batches] == [0, 1, 3, 5]
    assert letters.effects == letters.marked == list(range(9))


@each_mode
@pytest.mark.parametrize("rival", ["redrive", "discard"])
def test_a_batch_that_is_overtaken_in_one_message_does_not_commit(letters, options, rival):
    letters.handle(**options)
    entries = letters.fail(7)
    rivals = {"redrive": lambda entry: letters.redrive([entry]), "discard": letters.discard}

    def overtake(batch_entries):
        if len(batch_entries) == 4:  # after their states were read
            rivals[rival](entries[5])

    expected = [number for number in range(7) if number != 5 or rival == "redrive"]
    assert letters.redrive(entries, None, overtake) == len(expected) * [True]
    assert sorted(letters.effects) == letters.marked == expected


@each_mode
def test_parallel_redrives_apply_each_message_once(letters, options):
    letters.handle(**options)
    entries = letters.fail(40)
    with ThreadPoolExecutor(3) as pool:
        runs = [pool.submit(letters.redrive, each) for each in (entries, entries, entries[::-1])]
        assert [each.result(PATIENCE) for each in runs] == 3 * [40 * [True]]
    assert Counter(letters.effects) == Counter(range(40))


def test_a_message_that_is_given_twice_runs_once(letters):
    letters.handle(max_batch_size=8)
    entries = letters.fail(4)
    assert all(letters.redrive([entry for entry in entries for _ in range(2)]))
    assert letters.calls == [[(0, offset)] for offset in range(4)]


def test_unverified_messages_share_a_batch_although_they_have_no_records(letters):
    letters.handle(**MODES["lists"])
    entries = [replace(each, state=RedriveState.UNVERIFIED) for each in letters.fail(7)]
    letters.db.saferetry_redriven.drop()
    assert letters.redrive(entries) == 7 * [True]
    assert list(map(len, letters.calls)) == [1, 2, 4]
    assert letters.effects == letters.marked == list(range(7))


def test_a_batch_that_touches_no_data_is_marked_too(letters):
    @letters.app.topic("orders", max_batch_size=8, dead_letters="dead")
    def notify(message):
        letters.calls.append(message.offset())

    entries = letters.fail(7)
    assert all(letters.redrive(entries) + letters.redrive(entries))
    assert len(letters.calls) == 7
    assert letters.marked == list(range(7))


def test_without_a_transaction_a_failure_repeats_no_other_message(letters):
    def reject(number):
        if number == 2:
            raise KeyError(number)

    letters.handle(batch=True, transaction=False)
    letters.on_message = reject
    assert letters.redrive(letters.fail(4)) == [True, True, False, True]
    assert letters.effects == [0, 1, 3]


@each_mode
def test_an_outage_blames_no_message_of_a_batch(letters, admin, options):
    letters.handle(**options)
    entries = letters.fail(7)
    full_disk = fail_command(admin, app_name=letters.name, commands=["insert"], errorCode=14031)
    with ExitStack() as faults, pytest.raises(SafeRetryError, match="orders/0/3, which is not at"):
        letters.redrive(
            entries, None, lambda due: len(due) == 4 and faults.enter_context(full_disk)
        )
    assert letters.effects == letters.marked == [0, 1, 2]


@each_mode
def test_a_batch_whose_commit_is_not_confirmed_takes_effect_once(letters, admin, options):
    letters.handle(**options)
    entries = letters.fail(7)
    unconfirmed = fail_command(
        admin,
        app_name=letters.name,
        commands=["commitTransaction"],
        writeConcernError={"code": 100, "errmsg": "unsatisfiable"},
    )
    with ExitStack() as faults, suppress(SafeRetryError, PyMongoError):
        letters.redrive(
            entries, None, lambda due: len(due) == 4 and faults.enter_context(unconfirmed)
        )
    assert letters.effects == list(range(7))
    assert letters.redrive(entries) == 7 * [True]
    assert letters.effects == letters.marked == list(range(7))


@pytest.mark.parametrize("is_read_only", [False, True])
def test_digests_are_kept_beyond_the_cache_and_without_a_file_system(monkeypatch, is_read_only):
    def no_folder():
        raise FileNotFoundError

    if is_read_only:
        monkeypatch.setattr("tempfile.gettempdir", no_folder)
    digests = [f"{number:064x}" for number in range(12_000)]
    with closing(DigestTable()) as table:
        assert all(table.add(digest, "text") for digest in digests)
        assert not table.add(digests[0])
        table.discard(digests[1])
        assert (digests[0] in table, digests[1] in table) == (True, False)
        assert sum(text == "text" for _, text in table.items()) == len(digests) - 1
