"""`saferetry status`: what it shows without a running consumer, and that its remedies work."""

import datetime as dt
from types import SimpleNamespace
from unittest.mock import ANY, Mock

import pytest
from bson import Timestamp
from confluent_kafka import KafkaError, KafkaException, TopicPartition
from pymongo.errors import ServerSelectionTimeoutError

from saferetry import App
from saferetry._base.steps import run as run_steps
from saferetry._tools.cli import status as command
from saferetry._tools.lab.ports import reserve_port
from saferetry._worker.consumer.offsets.streak import FailureStreak
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.cluster import Cluster
from saferetry.errors import SafeRetryError
from tests.support import eventually, fail_command
from tests.tools.cli.inspected import REFERENCE, async_client, expose
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import store_offset
from tests.tools.cli.status_reports import add_handler, app, database, paste, produce, status

__all__ = ["app", "async_client", "database", "expose"]

pytestmark = pytest.mark.extended


def test_offsets_and_lag_are_shown_while_no_consumer_runs(open_shop, expose):
    shop = open_shop(partitions=2)
    app = expose(shop.app())
    add_handler(shop, app)
    assert list(status(shop)["problems"]) == ["no_offsets"]
    assert shop.db.list_collection_names() == []

    produce(shop, "a", "b")
    produce(shop, "c", partition=1)
    shop.consume(app)
    produce(shop, "d", "e", "f")
    report = status(shop)
    assert report["topics"][0]["partitions"] == [
        {"partition": 0, "offset": 2, "end": 5, "lag": 3, "oldest": ANY},
        {"partition": 1, "offset": 1, "end": 1, "lag": 0, "oldest": None},
    ]
    assert report["problems"] == {}
    lines = run_cli("status", REFERENCE, "--kafka", shop.kafka.address).stdout.splitlines()
    assert [f"{shop.name}/0", "2", "5", "3", ANY, "s"] in map(str.split, lines)
    assert max(map(len, lines)) <= 80


def test_the_remedies_get_past_a_streak_and_redrive_its_letters(shop, app):
    refused = add_handler(shop, app, dead_letters=shop.dead, max_consecutive_failures=2)
    produce(shop, "bad", "bad", "good")
    with pytest.raises(SafeRetryError, match="in a row"):
        shop.run(app)
    report = status(shop)
    assert (report["topics"][0]["failure_streak"], report["topics"][0]["dead_letters"]) == (2, 1)

    paste(report["problems"]["failure_streak"])
    shop.consume(app)
    problems = status(shop)["problems"]
    assert list(problems) == ["dead_letters"]
    refused.clear()
    paste(problems["dead_letters"])
    assert status(shop)["problems"] == {}
    assert shop.effects == ["good", "bad", "bad"]


def test_a_successful_redrive_ends_the_streak(shop, app, expose):
    add_handler(shop, app, dead_letters=shop.dead, max_consecutive_failures=3)
    produce(shop, "bad", "bad")
    shop.consume(app)
    report = status(shop)
    assert report["topics"][0]["failure_streak"] == 2
    repaired = expose(App(app.name, app.client, database=shop.db.name))
    add_handler(shop, repaired, dead_letters=shop.dead).clear()
    paste(report["problems"]["dead_letters"])
    assert status(shop)["topics"][0]["failure_streak"] == 0


def test_discarding_a_lost_letter_keeps_the_waiting_ones(shop, app, database):
    add_handler(shop, app, dead_letters=shop.dead)
    produce(shop, "good", "bad", "good")
    shop.consume(app)
    lost = database.saferetry_redriven.find_one()
    lost["_id"] |= {"origin": f"{shop.name}/0/0", "digest": "of a deleted letter"}
    database.saferetry_redriven.insert_one(lost)
    report = status(shop)
    assert report["topics"][0]["lost_letters"] == [f"{shop.name}/0/0"]
    paste(report["problems"]["lost_letters"])
    assert list(status(shop)["problems"]) == ["dead_letters"]


@pytest.mark.parametrize("has_settings", [True, False], ids=["unreachable", "not given"])
def test_without_kafka_it_shows_what_mongodb_knows(shop, app, monkeypatch, has_settings):
    add_handler(shop, app, dead_letters=shop.dead)
    produce(shop, "bad", "good")
    shop.consume(app)
    monkeypatch.setattr(Cluster.describe, "__defaults__", (0.2,))
    options = ("--kafka", f"127.0.0.1:{reserve_port()}") if has_settings else ("--json",)
    report = status(shop, *options)
    (topic,) = report["topics"]
    assert topic["partitions"] == [
        {"partition": 0, "offset": 2, "end": None, "lag": None, "oldest": None}
    ]
    assert (topic["dead_letters"], topic["lost_letters"]) == (1, None)
    assert list(report["problems"]) == ["kafka_unknown", "dead_letters"]


def test_an_offset_outside_the_log_or_of_another_topic_gives_no_lag(shop, app, database):
    add_handler(shop, app)
    produce(shop, "a")
    shop.consume(app)
    offsets = database.saferetry_progress
    stored = offsets.find_one_and_update({"next": 1}, {"$set": {"next": 9}})
    report = status(shop)
    assert report["topics"][0]["partitions"][0]["lag"] is None
    assert list(report["problems"]) == ["log_truncated"]

    offsets.delete_many({})
    offsets.insert_many({**stored, "_id": {**stored["_id"], "id": old}} for old in "xy")
    assert "no_offsets" in status(shop)["problems"]


def test_offsets_that_only_kafka_could_tell_apart_are_not_guessed(shop, app, database):
    add_handler(shop, app)
    database.saferetry_progress.insert_many(
        {"_id": {"app": app.name, "topic": shop.name, "id": old, "partition": 0}, "next": 5}
        for old in "xy"
    )
    report = status(shop, "--json")
    assert [each["offset"] for each in report["topics"][0]["partitions"]] == [None]
    assert list(report["problems"]) == ["kafka_unknown"]


def test_a_request_that_kafka_refuses_is_a_problem_and_hides_no_offset(shop, app, monkeypatch):
    add_handler(shop, app)
    store_offset(shop, 2)
    refusal = KafkaException(KafkaError(KafkaError.TOPIC_AUTHORIZATION_FAILED, "forbidden"))
    monkeypatch.setattr(
        "saferetry._tools.inspection.progress.log_ranges", Mock(side_effect=refusal)
    )
    report = status(shop)
    assert "forbidden" in report["problems"]["kafka_unknown"]["summary"]
    assert report["topics"][0]["partitions"][0]["offset"] == 2


@pytest.mark.parametrize(
    ("code", "expected"),
    [
        (KafkaError.UNSTABLE_OFFSET_COMMIT, "are not available"),
        (KafkaError.GROUP_AUTHORIZATION_FAILED, "Group authorization failed"),
    ],
)
def test_a_failed_answer_about_the_groups_offsets_is_a_problem(
    shop, app, monkeypatch, code, expected
):
    add_handler(shop, app)
    committed = Mock(return_value=[Mock(error=KafkaError(code))])
    offsets_client = clients.offsets_client
    monkeypatch.setattr(
        clients,
        "offsets_client",
        lambda *arguments: Mock(wraps=offsets_client(*arguments), committed=committed),
    )
    assert expected in status(shop)["problems"]["kafka_unknown"]["summary"]


def test_a_partition_without_a_leader_is_a_problem(shop, app, monkeypatch):
    add_handler(shop, app)
    store_offset(shop, 2)
    monkeypatch.setattr("saferetry._tools.inspection.progress.log_ranges", Mock(return_value={}))
    summary = status(shop)["problems"]["kafka_unknown"]["summary"]
    assert f"no leader answers for {shop.name}/0" in summary


def test_collections_that_the_user_cannot_read_are_a_problem(shop, app, admin):
    add_handler(shop, app)
    with fail_command(admin, app_name=shop.name, commands=["find"], errorCode=13):
        problems = status(shop, "--json")["problems"]
    assert "saferetry_progress" in problems["unauthorized"]["summary"]


def test_the_skip_of_a_streak_keeps_the_message_although_the_handler_has_no_dead_letters(
    shop, app, database
):
    add_handler(shop, app)
    store_offset(shop, 0)
    run_steps(FailureStreak(database.saferetry_progress, app.name, shop.name).count(0, 0, 1))
    remedy = status(shop, "--json")["problems"]["failure_streak"]["remedies"][-1]
    assert f"--through 0 --dead-letter-topic {shop.name}.dead" in remedy["command"]


def test_a_record_with_a_malformed_origin_hides_no_problem(shop, app, database):
    add_handler(shop, app)
    edited = {"app": app.name, "origin": "edited", "digest": ""}
    database.saferetry_redriven.insert_one({"_id": edited, "at": None})
    assert "no_offsets" in status(shop, "--json")["problems"]


@pytest.mark.apache_kafka
def test_messages_that_retention_has_deleted(shop, app):
    add_handler(shop, app)
    produce(shop, "a")
    shop.consume(app)
    produce(shop, "b", "c", "d")
    for deletion in shop.kafka.admin.delete_records([TopicPartition(shop.name, 0, 3)]).values():
        deletion.result()
    problem = status(shop)["problems"]["messages_deleted"]
    assert "from offset 1 to 2" in problem["summary"]
    paste(problem)
    assert status(shop)["problems"] == {}


@pytest.mark.parametrize("is_held", [False, True])
def test_the_outbox_of_an_async_app_without_topics(is_held, shop, async_client, database, expose):
    held = {"held": {"partition": 0, "first": 0, "last": 0}} if is_held else {}
    app = expose(App(shop.name, async_client, database=database.name))
    for name in ("notify", "unclaimed", "failing"):
        app.after_commit(name=name)(lambda: None)
    now = dt.datetime.now(dt.UTC)
    old = {"app": app.name, "ts": Timestamp(now - dt.timedelta(hours=1), 1)}
    call = {**old, "args": [], "kwargs": {}, "attempts": 1}
    database.saferetry_outbox.insert_many(
        [
            {**old, "id": "1", "topic": "missing", "error": "UNKNOWN_TOPIC_OR_PART"},
            {**old, "id": "2", "topic": "unseen", **held},
            {**call, "id": "3", "call": "unclaimed", "due": now},
            {**call, "id": "4", "call": "failing", "due": now, "error": "OSError"},
            {**call, "id": "5", "call": "notify", "parked": now, "error": "E", "reason": "\x1b[2J"},
        ]
    )
    report = status(shop, "--json")
    assert report["outbox"]["blocked_topics"] == {"missing": "UNKNOWN_TOPIC_OR_PART"}
    assert [report["outbox"][kind] for kind in ("messages", "calls", "parked")] == [2, 2, 1]
    assert report["outbox"]["held"] == (1 if is_held else 0)
    summary = "Outbox: messages 2 (1 held)," if is_held else "Outbox: messages 2,"
    text = run_cli("status", REFERENCE).stdout
    assert summary in text
    assert ("A held message was sent" in text) == is_held
    overdue = report["problems"]["messages_overdue"]
    assert ("1 held message, which Kafka has accepted" in overdue["summary"]) == is_held
    assert ("Restore its leader" in overdue["remedies"][0]["advice"]) == is_held
    assert list(report["problems"]) == [
        "blocked_topic",
        "messages_overdue",
        "calls_failing",
        "calls_overdue",
        "parked_calls",
    ]
    assert r"(\x1b[2J)" in run_cli("status", REFERENCE).stdout
    paste(report["problems"]["parked_calls"])
    assert status(shop, "--json")["outbox"]["parked"] == 0


def test_a_remedy_names_the_database_but_never_its_password(monkeypatch):
    monkeypatch.setenv("MONGODB_URI", "mongodb://usual/shop")

    run = command.Command("run", needs_kafka=True)

    def spelled(uri):
        return command._Target("a:app", uri, "my kafka.conf").spell(run)

    assert spelled("mongodb://usual/shop") == "saferetry run a:app --kafka 'my kafka.conf'"
    assert "--uri mongodb://other/shop" in spelled("mongodb://other/shop")
    assert "--uri URI " in spelled("mongodb://me:secret@other/shop")
    assert "--uri URI " in spelled("mongodb://other/shop?tlsCertificateKeyFilePassword=secret")


@pytest.mark.usefixtures("app")
@pytest.mark.parametrize(
    ("options", "verdict"), [((), "No problems were found."), (("--json",), '"problems": []')]
)
def test_watch_outlasts_an_outage_and_ends_at_an_interrupt(monkeypatch, options, verdict):
    read_report = command.read_report
    faults = iter([None, ServerSelectionTimeoutError("down"), None, KeyboardInterrupt()])

    def read_or_fail(*arguments):
        if fault := next(faults):
            raise fault
        return read_report(*arguments)

    pauses = []
    monkeypatch.setattr(command, "read_report", read_or_fail)
    monkeypatch.setattr(command, "clock", SimpleNamespace(monotonic=lambda: 0, sleep=pauses.append))
    result = run_cli("status", REFERENCE, "--watch", *options)
    assert result.exit_code == 0
    assert result.stdout.count(verdict) == 2
    assert "ServerSelectionTimeoutError" in result.stderr
    assert pauses == [5, 5, 5]


def test_a_shared_dead_letter_topic_is_read_once(shop, app, monkeypatch):
    names = [shop.name, f"{shop.name}.eu"]
    shop.kafka.create_topic(names[1])

    def refuse(message):
        raise ValueError

    for name in names:
        app.topic(name, dead_letters=shop.dead)(refuse)
        shop.kafka.produce(name, b"bad")
    with shop.running(app):
        eventually(
            lambda: shop.db.saferetry_progress.count_documents({"next": 1, "dead": None}) == 2
        )
    kept = [each for each in shop.dead_letters(2) if names[1] not in str(each.headers())]
    read_topic = Mock(return_value=kept)
    monkeypatch.setattr("saferetry._worker.consumer.admin.redrive.read_topic", read_topic)
    lost = [topic["lost_letters"] for topic in status(shop)["topics"]]
    assert lost == [[], [f"{names[1]}/0/0"]]
    assert read_topic.call_count == 1
