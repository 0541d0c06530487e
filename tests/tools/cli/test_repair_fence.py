"""While `saferetry seek --forget-keys` is unfinished, nothing else can use or move its offsets."""

import json
import shlex

import pytest

from saferetry._base.steps import run
from saferetry._tools.cli import offsets
from saferetry._worker.consumer.admin.seek import positions
from saferetry._worker.consumer.offsets.refusal import Refusal
from saferetry.errors import SafeRetryError
from tests.support import eventually
from tests.tools.cli.repairs import Movement, room, two_partitions
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import cli, text_of

__all__ = ["cli", "room", "two_partitions"]

pytestmark = pytest.mark.extended


@pytest.fixture
def incident(two_partitions):
    """Each partition has a right message, and then a wrong one whose effect has been undone."""
    room = two_partitions
    room.send("ab", 0)
    room.send("cd", 1)
    room.work()
    room.deploy("new")
    assert room.undo("--from", 1) == ["b", "d"]
    return room


REPAIRED = ["a bad", "b new", "c bad", "d new"]


@pytest.fixture
def at_the_question(monkeypatch):
    """Call a function while the next command waits for its answer."""
    confirm = offsets.confirm

    def schedule(function):
        def call_once(_question, *, yes):
            monkeypatch.setattr(offsets, "confirm", confirm)
            function()

        monkeypatch.setattr(offsets, "confirm", call_once)

    return schedule


def stores_of(room):
    shop = room.shop
    kafka = {"bootstrap.servers": shop.kafka.address}
    return [
        each.store for each in positions(room.app.client, shop.db.name, shop.name, shop.name, kafka)
    ]


def test_workers_refuse_and_their_error_has_the_command_that_finishes(incident, mongod):
    incident.interrupt("--from", 1)
    with pytest.raises(SafeRetryError, match="repair that has not finished") as refusal:
        incident.shop.run(incident.app)
    command = shlex.split(str(refusal.value).split("`")[1])
    uri = mongod.uri.replace("/?", f"/{incident.shop.db.name}?")
    assert run_cli(*command[1:], "--uri", uri, "--yes").exit_code == 0
    assert "write MODULE:APP" in text_of(run_cli(*command[1:], "--uri", uri, "--from", "0"))
    incident.work()
    assert incident.effects == REPAIRED


def test_status_prints_a_command_that_finishes_and_never_rewinds_again(incident):
    incident.interrupt("--from", 1)
    (problem,) = json.loads(incident.cli(incident.app, "status", "--json").stdout)["problems"]
    assert problem["kind"] == "unfinished_repair"
    command = [*shlex.split(problem["remedies"][0]["command"])[1:], "--yes"]
    assert "Keys left to forget: 2." in text_of(run_cli(*command))
    incident.work()
    assert "no repair" in text_of(run_cli(*command))
    incident.work()
    assert incident.effects == REPAIRED
    assert incident.cli(incident.app, "status").exit_code == 0


def test_only_the_same_targets_finish_the_stored_plan(incident):
    incident.interrupt("--from", 1)
    before = incident.stored
    for options in ("--from", 0), ("--from", 1, "--partition", 0):
        result = incident.seek(*options, "--forget-keys", "--yes")
        assert "with other targets is unfinished" in text_of(result)
    assert incident.stored == before
    incident.forget("--from", 1)
    incident.work()
    assert incident.effects == REPAIRED


@pytest.mark.parametrize("target", [0, "latest"])
def test_a_plain_seek_or_a_skip_does_not_clear_the_fence(incident, target):
    incident.interrupt("--from", 1)
    before = incident.stored
    seek = incident.seek("--from", target)  # it does not even ask
    skip = incident.cli(incident.app, "skip", incident.shop.name, "--partition", 0, "--through", 1)
    for result in seek, skip:
        assert "--forget-keys`" in str(result.exception)
    assert incident.stored == before


@pytest.mark.parametrize("target", [0, "latest"])
def test_a_plain_seek_that_has_begun_earlier_does_not_clear_it(incident, at_the_question, target):
    at_the_question(lambda: incident.interrupt("--from", 1))
    assert "--forget-keys`" in str(incident.seek("--from", target).exception)
    assert [(each.next_offset, bool(each.fence)) for each in stores_of(incident)] == [(1, True)] * 2


def test_a_seek_on_a_mirror_warns_of_it(incident):
    incident.interrupt("--from", 1)
    progress = incident.shop.db.saferetry_progress
    for document in progress.find({"next": 1}).to_list():
        progress.delete_one({"_id": document["_id"]})
        progress.insert_one(document | {"_id": document["_id"] | {"id": "t"}, "cluster": "first"})
    assert "A repair there is unfinished" in text_of(incident.seek("--from", 1))


def test_a_workers_own_refusal_does_not_replace_it(incident):
    incident.interrupt("--from", 1)
    before = incident.stored
    run(stores_of(incident)[0].refuse(1, Refusal(lost_from=0)))
    assert incident.stored == before


def test_an_offset_that_does_not_fit_its_log_is_not_repaired(incident):
    run(stores_of(incident)[1].refuse(2, Refusal(lost_from=1)))
    before = incident.stored
    assert "do not fit this log" in text_of(incident.seek("--from", 1, "--forget-keys", "--yes"))
    assert incident.stored == before


def test_no_partition_is_rewound_if_a_worker_has_moved_one(incident, at_the_question):
    at_the_question(lambda: (incident.send("e", 1), incident.work()))
    assert "has moved the offsets" in text_of(incident.seek("--from", 1, "--forget-keys"))
    assert incident.shop.stored_offsets == {0: 2, 1: 3}
    assert incident.keys == list("abcde")


@pytest.mark.parametrize("is_begun", [True, False])
def test_a_command_that_another_has_overtaken_changes_nothing(incident, at_the_question, is_begun):
    if is_begun:
        incident.interrupt("--from", 1)
    at_the_question(lambda: (incident.forget("--from", 1), incident.work()))
    assert "another command has" in text_of(incident.seek("--from", 1, "--forget-keys"))
    assert (incident.keys, incident.shop.stored_offsets) == (list("abcd"), {0: 2, 1: 2})


def test_a_key_that_has_been_used_elsewhere_meanwhile_stays(incident, at_the_question):
    records = incident.shop.db.saferetry_records
    at_the_question(lambda: records.update_one({"_id.key": "b"}, {"$set": {"origin": "other/0/1"}}))
    assert incident.seek("--from", 1, "--forget-keys").exit_code == 0
    assert incident.keys == ["a", "b", "c"]


@pytest.mark.parametrize("command", ["commitTransaction", "update", "delete"])
def test_lost_replies_repeat_nothing(proxy, incident, command):
    faulty = proxy(command=command, times=4, every=2)
    incident.app = incident.shop.app(faulty.uri())

    @incident.app.topic(incident.shop.name, key="movement.id", same=())
    def move(movement: Movement): ...

    incident.forget("--from", 1)
    assert incident.keys == ["a", "c"]
    assert [(each.seeks, each.refusal) for each in stores_of(incident)] == [([1], None)] * 2


@pytest.mark.apache_kafka
@pytest.mark.parametrize("option", ["--yes", "--dry-run"])
def test_it_refuses_while_workers_consume_the_topic(room, option):
    room.send("ab")
    with room.shop.running(room.app):
        eventually(lambda: room.shop.stored_offsets == {0: 2})
        assert "Stop its workers first" in text_of(room.seek("--from", 1, "--forget-keys", option))
    assert (room.keys, room.shop.stored_offsets) == (["a", "b"], {0: 2})
