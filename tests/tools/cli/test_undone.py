"""`saferetry seek --undone` rewinds only while the dry run that the operator followed is true."""

import json
import re
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, Producer, TopicPartition

from saferetry._base import clock
from saferetry._worker.consumer.admin import repair
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually
from tests.tools.cli.repairs import Movement, room, two_partitions
from tests.tools.cli.shop_commands import async_app, cli, text_of

__all__ = ["async_app", "cli", "room", "two_partitions"]

extended = pytest.mark.extended
OUTDATED = "nothing was changed: the dry run with that code is no longer true"
FINISHED = "the repair is finished: do not repeat it"


class Operator:
    """Repairs a topic with or without a key."""

    def __init__(self, room, *, has_key):
        self.room = room
        self._flags = ["--forget-keys"] if has_key else []
        self._options = {} if has_key else {"key": None, "same": None}
        self.deploy("bad")

    def deploy(self, release, **options):
        self.room.deploy(release, **self._options, **options)

    def dry_run(self, *options):
        result = self.room.seek(*options, *self._flags, "--dry-run")
        assert result.exit_code == 0, text_of(result)
        return result.stderr

    def undo(self, events, *options):
        """Make a dry run, delete these events' effects, and return the code."""
        (code,) = re.findall(r"(?m)^ +--undone (\w+)$", self.dry_run(*options))
        self.room.shop.db.effects.delete_many({"id": {"$in": list(events)}})
        return code

    def attempt(self, code, *options):
        return self.room.seek(*options, *self._flags, "--undone", code, "--yes")

    def rewind(self, code, *options):
        result = self.attempt(code, *options)
        assert result.exit_code == 0, text_of(result)

    def refusal(self, code, *options):
        before = self.room.stored
        output = text_of(self.attempt(code, *options))
        assert OUTDATED in output
        assert self.room.stored == before
        return output

    def effects_of_replay(self):
        self.deploy("new")
        self.room.work()
        return self.room.effects


@pytest.fixture(params=[True, False], ids=["key", "no key"])
def has_key(request):
    return request.param


@pytest.fixture
def operator(room, has_key):
    return Operator(room, has_key=has_key)


def send_at(room, event, seconds):
    value = json.dumps({"id": event}).encode()
    producer = Producer({"bootstrap.servers": room.shop.kafka.address})
    producer.produce(room.shop.name, value, partition=0, timestamp=int(seconds * 1000))
    assert producer.flush(PATIENCE) == 0
    room.shop.produced[0] += 1


@pytest.mark.apache_kafka
def test_an_age_that_has_moved_is_refused_and_its_fixed_time_is_not(room, operator, monkeypatch):
    for event, minutes in ("a", 40), ("b", 25), ("c", 5):
        send_at(room, event, time.time() - 60 * minutes)
    room.work()
    (fixed,) = re.findall(r"(?m)^ +--from (\S+)$", operator.dry_run("--from", "30m"))
    code = operator.undo("bc", "--from", "30m")
    with monkeypatch.context() as later:
        later.setattr(clock, "since_epoch", lambda: time.time() + 600)
        assert FINISHED not in operator.refusal(code, "--from", "30m")
        assert "An age" not in operator.dry_run("--from", fixed)
        operator.rewind(code, "--from", fixed)
    assert operator.effects_of_replay() == ["a bad", "b new", "c new"]


def test_a_worker_that_has_come_back_is_noticed(room, operator):
    room.send("ab")
    room.work()
    code = operator.undo("b", "--from", 1)
    room.send("c")
    room.work()
    advice = "Only for the messages that it adds, discard the timers and undo the writes"
    assert advice in operator.refusal(code, "--from", 1)
    operator.rewind(operator.undo("c", "--from", 1), "--from", 1)
    assert operator.effects_of_replay() == ["a bad", "b new", "c new"]


@extended
def test_a_redrive_is_noticed_but_a_discard_changes_nothing(room, operator):
    operator.deploy("bad", fails="bc")
    room.send("abcd")
    room.work()
    operator.deploy("bad")
    code = operator.undo("d", "--from", 1)
    discard = room.cli(room.app, "dead-letters discard", f"{room.shop.name}/0/2", "--yes")
    assert discard.exit_code == 0, text_of(discard)
    assert operator.undo("", "--from", 1) == code
    assert room.cli(room.app, "dead-letters redrive", "--yes").exit_code == 0
    operator.refusal(code, "--from", 1)


@extended
def test_a_repeated_command_is_refused(room, operator):
    room.send("ab")
    room.work()
    code = operator.undo("b", "--from", 1)
    operator.rewind(code, "--from", 1)
    assert FINISHED in operator.refusal(code, "--from", 1)
    assert operator.effects_of_replay() == ["a bad", "b new"]
    assert FINISHED in operator.refusal(code, "--from", 1)  # at the same offset as at first


@extended
def test_an_age_that_has_moved_among_keys_beyond_the_offset_is_noticed(room):
    operator = Operator(room, has_key=True)
    room.send("abc")
    room.work()
    assert room.seek("--from", 0, "--yes").exit_code == 0
    operator.refusal(operator.undo("bc", "--from", 1), "--from", 2)


@pytest.mark.apache_kafka
def test_late_events_change_nothing(room, operator):
    send_at(room, "a", time.time() - 3600)
    send_at(room, "b", time.time() - 60)
    room.work()
    (fixed,) = re.findall(r"(?m)^ +--from (\S+)$", operator.dry_run("--from", "30m"))
    code = operator.undo("b", "--from", fixed)
    send_at(room, "c", time.time() - 7200)
    send_at(room, "d", time.time())
    operator.rewind(code, "--from", fixed)
    assert operator.effects_of_replay() == ["a bad", "b new", "c new", "d new"]


@pytest.mark.apache_kafka
def test_a_late_event_may_move_the_end_of_a_partition_that_has_nothing_to_undo(
    two_partitions, has_key
):
    room, operator = two_partitions, Operator(two_partitions, has_key=has_key)
    send_at(room, "a", time.time() - 3600)
    room.send("b", 1)
    room.work()
    code = operator.undo("b", "--from", "30m")
    send_at(room, "c", time.time() - 3600)
    operator.rewind(code, "--from", "30m")
    assert operator.effects_of_replay() == ["a bad", "b new", "c new"]


@extended
@pytest.mark.parametrize("expired", ["a", "ab"])
def test_keys_may_expire_meanwhile(room, expired):
    operator = Operator(room, has_key=True)
    room.send("ab")
    room.work()
    code = operator.undo("ab", "--from", "earliest")
    room.shop.db.saferetry_records.delete_many({"_id.key": {"$in": list(expired)}})
    operator.rewind(code, "--from", "earliest")
    assert operator.effects_of_replay() == ["a new", "b new"]


@pytest.mark.apache_kafka
def test_an_undone_message_that_kafka_has_deleted_is_noticed(room, operator):
    room.send("ab")
    room.work()
    code = operator.undo("ab", "--from", "earliest")
    deletions = room.shop.kafka.admin.delete_records([TopicPartition(room.shop.name, 0, 1)])
    next(iter(deletions.values())).result()
    assert "Restore the writes" in operator.refusal(code, "--from", "earliest")


@extended
def test_each_partition_has_a_code_of_its_own(two_partitions, has_key):
    room, operator = two_partitions, Operator(two_partitions, has_key=has_key)
    room.send("ab", 0)
    room.send("cd", 1)
    room.work()
    first, second = (("--partition", number, "--from", 1) for number in (0, 1))
    first_code, second_code = operator.undo("b", *first), operator.undo("d", *second)
    operator.refusal(first_code, *second)
    operator.refusal(first_code, "--from", 1)
    operator.rewind(first_code, *first)
    operator.rewind(second_code, *second)
    assert operator.effects_of_replay() == ["a bad", "b new", "c bad", "d new"]


@extended
def test_no_partition_is_moved_forward(two_partitions, has_key):
    room, operator = two_partitions, Operator(two_partitions, has_key=has_key)
    room.send("abc", 0)
    room.send("d", 1)
    room.work()
    room.send("ef", 1)
    operator.rewind(operator.undo("c", "--from", 2), "--from", 2)
    assert room.shop.stored_offsets == {0: 2, 1: 1}


@extended
@pytest.mark.parametrize("finish", ["the same command", "the command of status"])
def test_an_interrupted_command_is_finished(room, operator, has_key, monkeypatch, finish):
    room.send("ab")
    room.work()
    code = operator.undo("b", "--from", 1)
    set_offsets = repair.set_offsets

    def rewind_and_fail(*arguments):
        set_offsets(*arguments)
        raise SafeRetryError("interrupted")

    with monkeypatch.context() as patch:
        patch.setattr(repair, "set_offsets", rewind_and_fail)
        assert "interrupted" in text_of(operator.attempt(code, "--from", 1))
    finding = text_of(room.seek())
    assert "a repair that has not finished" in finding
    assert ("keys" in finding) == has_key
    if finish == "the same command":
        operator.rewind(code, "--from", 1)
    else:
        room.forget()
    assert operator.effects_of_replay() == ["a bad", "b new"]


@pytest.mark.apache_kafka
def test_no_code_is_offered_for_messages_that_another_consumer_has_processed(two_partitions):
    room, operator = two_partitions, Operator(two_partitions, has_key=False)
    room.send("ab", 0)
    room.work()
    room.send("cd", 1)
    settings = {"bootstrap.servers": room.shop.kafka.address, "group.id": room.shop.name}
    with closing(Consumer(settings)) as consumer:
        consumer.commit(offsets=[TopicPartition(room.shop.name, 1, 2)], asynchronous=False)
    assert "--undone" not in operator.dry_run("--from", 1)
    assert "--undone" in operator.dry_run("--from", 1, "--partition", 0)


@pytest.mark.apache_kafka
def test_no_code_is_offered_that_would_rewind_more_than_the_dry_run_shows(two_partitions):
    room, operator = two_partitions, Operator(two_partitions, has_key=False)
    room.send("abc", 0)
    room.send("d", 1)
    room.work()
    room.send("e", 1)
    settings = {"bootstrap.servers": room.shop.kafka.address, "group.id": room.shop.name}
    with closing(Consumer(settings)) as consumer:
        consumer.commit(offsets=[TopicPartition(room.shop.name, 1, 2)], asynchronous=False)
    assert "--undone" not in operator.dry_run("--from", 2)  # it would deliver "e" again
    assert "--undone" in operator.dry_run("--from", 2, "--partition", 0)


@pytest.mark.apache_kafka
def test_a_dry_run_without_keys_foretells_that_running_workers_are_refused(room):
    operator = Operator(room, has_key=False)
    room.send("ab")
    with room.shop.running(room.app):
        eventually(lambda: room.shop.stored_offsets == {0: 2})
        remarks = " ".join(operator.dry_run("--from", 1).split())
    assert not re.search(r"--undone \w{8}\b", remarks)
    assert "Undo nothing yet" in remarks
    assert "Stop its workers first" in remarks


@extended
def test_the_code_is_no_part_of_the_json(room):
    room.send("ab")
    room.work()
    result = room.seek("--from", 1, "--forget-keys", "--dry-run", "--json")
    assert json.loads(result.stdout)["key"] == "b"
    assert "--undone " in result.stderr


@extended
def test_a_code_that_is_empty_or_lacks_forget_keys_is_refused(room):
    operator = Operator(room, has_key=True)
    room.send("ab")
    room.work()
    code, before = operator.undo("b", "--from", 1), room.stored
    operator.refusal("", "--from", 1)
    assert "Add --forget-keys" in text_of(room.seek("--from", 1, "--undone", code, "--yes"))
    assert "needs --from" in text_of(operator.attempt(code))
    assert "--undone" not in text_of(room.seek("--from", 1, "--dry-run"))
    assert room.stored == before


@extended
def test_an_app_with_an_async_client_has_the_same_code(room, async_app):
    operator = Operator(room, has_key=True)
    room.send("ab")
    room.work()
    code = operator.undo("b", "--from", 1)
    room.app = async_app

    @async_app.topic(room.shop.name, key="movement.id", same=())
    async def move(movement: Movement): ...

    operator.rewind(code, "--from", 1)
    assert room.keys == ["a"]
