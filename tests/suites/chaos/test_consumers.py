"""A slice of the step `chaos`, with all its faults, and checks that it would notice damage."""

import sys
from collections import Counter
from unittest.mock import Mock

import pytest
from pymongo import WriteConcern

from tests.suites.chaos.deployment import run_consumers
from tests.suites.chaos.events import Stream
from tests.suites.chaos.fleet import Fleet
from tests.suites.chaos.harness import Damage, Harness
from tests.suites.chaos.modes import BUFFERED, write_unread
from tests.suites.chaos.numbering import Numbering
from tests.suites.chaos.resending import Resending
from tests.suites.chaos.rollout import Repeats, Rollout, RolloutReport, Service, count_repeats
from tests.suites.chaos.service import BODIES
from tests.support import eventually


@pytest.mark.slice
@pytest.mark.apache_kafka
@pytest.mark.timeout(1200)
def test_messages_take_effect_once_and_in_order_through_every_fault():
    # Under KIP-848, librdkafka drops a heartbeat's reply that takes longer than the interval, and
    # does not ask again for the assignment in it. Three brokers on busy cores are that slow.
    report, rollout = run_consumers(BUFFERED, "classic", 2_000, handler_seconds=2)
    assert report.passed, str(report)
    assert rollout.passed, str(rollout)


@pytest.mark.slice
@pytest.mark.apache_kafka
@pytest.mark.timeout(400)
@pytest.mark.consumer_protocol
def test_a_shutdown_timeout_shorter_than_the_handler_is_noticed(kafka, mongod, admin, tmp_path):
    settings = {"bootstrap.servers": kafka.address, "group.protocol": "consumer"}
    workload = Service("alone", settings, mongod.uri, admin, tmp_path)
    workload.shutdown_timeout = 2
    rollout = Rollout(handler_seconds=600, limit=1)
    report = Harness(kafka, workload, tmp_path).run(50, [rollout])
    outcome = rollout.report(tmp_path)
    assert not report.damage, str(report)
    assert (outcome.exit_statuses, outcome.in_flight) == ([3], 1), str(report)
    assert outcome.repeats.by_deployment
    admin.drop_database(workload.name)


def test_a_worker_that_ends_by_itself_is_an_error_although_it_is_replaced(tmp_path):
    programs = iter(["pass", "import signal; signal.pause()"])
    fleet = Fleet(tmp_path, lambda _: [sys.executable, "-c", next(programs)])
    with fleet.running(1):
        [first] = fleet.members.values()
        eventually(lambda: first.exit_status is not None)
    assert fleet.errors == ["exit status 0:\n"]


def test_a_repeated_body_is_attributed_to_its_cause(tmp_path):
    (tmp_path / f"old{BODIES}").write_text("0 0\n0 1\n0 1\n0 2\n0 3\n1 2\n0 4")
    (tmp_path / f"new{BODIES}").write_text("0 0\n0 2\n0 4\n1 2\n")
    assert count_repeats(tmp_path, {0: range(1, 5)}) == Repeats(by_deployment=1, by_other_faults=3)


def test_a_deployment_passes_only_if_each_stop_was_clean_and_met_a_handler():
    assert RolloutReport([0, 0], 2, Repeats(0, 5)).passed
    assert not RolloutReport([], 0, Repeats(0, 0)).passed
    assert not RolloutReport([0, 0], 1, Repeats(0, 0)).passed
    assert not RolloutReport([0, -15], 2, Repeats(0, 0)).passed
    assert not RolloutReport([0, 0], 2, Repeats(1, 0)).passed


def test_missing_doubled_and_misplaced_effects_are_counted(mongod, admin, tmp_path):
    workload = Numbering("alone", {}, mongod.uri, admin, tmp_path)
    database = admin.get_database(workload.name, write_concern=WriteConcern("majority"))
    database.effects.insert_many(
        {"partition": 0, "offset": offset, "number": number}
        for number, offset in enumerate([0, 2, 1, 1])
    )
    assert workload.verify(Counter({0: 4, 1: 1})) == Damage(missing=2, doubled=1, out_of_order=3)
    admin.drop_database(database)


def test_misplaced_and_unbuffered_writes_of_the_buffered_mode_are_noticed(mongod, admin, tmp_path):
    workload = Numbering(BUFFERED, {}, mongod.uri, admin, tmp_path)
    database = admin.get_database(workload.name, write_concern=WriteConcern("majority"))
    for offset in [0, 1, 3, 2, 4]:
        write_unread(database, Mock(partition=lambda: 0, offset=lambda at=offset: at), tmp_path)
    assert workload.verify(Counter({0: 5})) == Damage(out_of_order=2)
    assert workload.omissions()
    admin.drop_database(database)


@pytest.mark.parametrize(
    ("offsets", "damage"),
    [
        ([0, 1, 3], Damage()),
        ([0, 2, 3], Damage()),
        ([0, 1, 2, 3], Damage(doubled=1)),
        ([0, 3], Damage(missing=1)),
        ([1, 0, 3], Damage(out_of_order=1)),
    ],
    ids=str,
)
def test_a_resent_event_must_take_effect_through_one_of_its_messages(
    mongod, admin, tmp_path, offsets, damage
):
    workload = Resending("alone", {}, mongod.uri, admin, tmp_path, stream=Stream(has_resends=True))
    database = admin.get_database(workload.name, write_concern=WriteConcern("majority"))
    database.effects.insert_many(
        {"partition": 0, "offset": offset, "number": number}
        for number, offset in enumerate(offsets)
    )
    assert workload.verify(Counter({0: 4})) == damage
    admin.drop_database(database)


def test_a_timer_that_is_lost_doubled_or_left_from_an_undone_message_is_noticed(
    mongod, admin, tmp_path
):
    workload = Resending("alone", {}, mongod.uri, admin, tmp_path, stream=Stream(has_resends=True))
    database = admin.get_database(workload.name, write_concern=WriteConcern("majority"))
    database.effects.insert_many({"partition": 0, "offset": offset} for offset in (0, 1, 5, 10))
    database.invoices.insert_many({"partition": 0, "offset": offset} for offset in (0, 5, 5, 15))
    assert workload.wrong_invoices() == [
        f"{fired} timers have fired for partition and offset (0, {offset}), not {due}"
        for offset, fired, due in [(5, 2, 1), (10, 0, 1), (15, 1, 0)]
    ]
    admin.drop_database(database)


def test_wrong_blame_and_a_run_without_a_failure_in_a_batch_are_noticed(mongod, admin, tmp_path):
    workload = Service(
        "together", {}, mongod.uri, admin, tmp_path, stream=Stream(has_failures=True)
    )
    database = admin.get_database(workload.name, write_concern=WriteConcern("majority"))
    database.effects.insert_many({"partition": 0, "offset": offset} for offset in range(30))
    database.failures.insert_many({"partition": 0, "offset": offset} for offset in (6, 15))
    assert workload.wrong_blame() == [
        f"the blame is wrong at partition and offset (0, {offset})" for offset in (15, 29)
    ]
    assert workload.omissions()
    admin.drop_database(database)
