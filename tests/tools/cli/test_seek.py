"""`saferetry seek` moves offsets so that messages are reprocessed or skipped."""

import re
from datetime import UTC, datetime
from unittest import mock

import pytest
from confluent_kafka import Consumer, ConsumerGroupType, KafkaError, KafkaException
from pymongo.write_concern import WriteConcern

from saferetry import App
from saferetry._worker.kafka import clients
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually
from tests.support.driving import short_heartbeats
from tests.support.group import group_client, use_consumer
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import async_app, cli, produce_singly, store_offset, text_of
from tests.worker.consumer.dead_letters import produce
from tests.worker.consumer.offsets import OUR_METADATA, TOOL_METADATA, commit_offset, mock_shop
from tests.worker.consumer.offsets import store_offset as store_mock_offset

__all__ = ["async_app", "cli", "mock_shop", "short_heartbeats"]

pytestmark = pytest.mark.slow  # starts and stops many consumers


def seek(shop, mongod, *options, command="", answer=""):
    """Run `saferetry seek` for the shop's app and topic, or for those named in `command`."""
    names = command.split()[1:] or ["seek", shop.name, shop.name]
    uri = mongod.uri.replace("/?", f"/{shop.db.name}?")
    return run_cli(*names, "--uri", uri, "--kafka", shop.kafka.address, *options, answer=answer)


@pytest.mark.parametrize(("start", "first"), [("earliest", 0), ("2", 2)])
def test_consumer_reprocesses_from_the_requested_offset(shop, mongod, start, first):
    shop.produce(range(5))
    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app)
    result = seek(shop, mongod, "--from", start, answer="y\n")
    assert f"About {5 - first} messages will be reprocessed and 0 skipped" in result.output
    shop.consume(app)
    assert shop.effects == [*"01234", *"01234"[first:]]


@pytest.mark.parametrize(
    ("request_name", "code", "concerns_partition"),
    [
        ("committed", KafkaError.NOT_COORDINATOR, False),
        ("committed", KafkaError.UNSTABLE_OFFSET_COMMIT, True),
        ("get_watermark_offsets", KafkaError.NOT_LEADER_FOR_PARTITION, False),
        ("offsets_for_times", KafkaError.NOT_LEADER_FOR_PARTITION, False),
        ("offsets_for_times", KafkaError.LEADER_NOT_AVAILABLE, True),
    ],
)
def test_a_coordinator_or_leader_that_is_moving_is_awaited(
    shop, cli, monkeypatch, request_name, code, concerns_partition
):
    produce(shop, b"order")
    app = shop.app()
    shop.add_insert_handler(app)
    errors = [KafkaError(code)]
    offsets_client = clients.offsets_client

    def client_with_error(*arguments):
        consumer = offsets_client(*arguments)

        def request(*args, **kwargs):
            if errors and concerns_partition:
                return [mock.Mock(error=errors.pop())]
            if errors:
                raise KafkaException(errors.pop())
            return getattr(consumer, request_name)(*args, **kwargs)

        return mock.Mock(wraps=consumer, **{request_name: request})

    monkeypatch.setattr(clients, "offsets_client", client_with_error)
    result = cli(app, "seek", shop.name, "--from", "1h", "--yes")
    assert "now continues at offset 0." in result.output
    assert errors == []


@pytest.mark.parametrize(
    ("request_name", "expected"),
    [("committed", "Kafka: "), ("offsets_for_times", "Kafka gave no offsets for that time: ")],
)
def test_a_refusal_by_kafka_is_named_and_moves_nothing(
    shop, mongod, monkeypatch, request_name, expected
):
    produce(shop, b"order")
    store_offset(shop, 1)
    refuse = mock.Mock(side_effect=KafkaException(KafkaError(KafkaError.POLICY_VIOLATION, "no")))
    offsets_client = clients.offsets_client
    monkeypatch.setattr(
        clients,
        "offsets_client",
        lambda *arguments: mock.Mock(wraps=offsets_client(*arguments), **{request_name: refuse}),
    )
    assert str(seek(shop, mongod, "--from", "1h", "--yes").exception) == f"{expected}no"
    assert shop.stored_offsets == {0: 1}


@pytest.mark.parametrize(
    ("name", "options", "expected"),
    [
        ("shop", (), "'shop' needs a database"),
        ("shop", ("--uri", "mongodb://127.0.0.1:1"), "the URI names no database"),
        ("absent_module:app", (), "No module named"),
        ("absent_module:app", ("--uri", "mongodb://127.0.0.1:1"), "No module named"),
    ],
)
def test_an_app_without_a_database_is_refused(monkeypatch, name, options, expected):
    monkeypatch.delenv("MONGODB_URI", raising=False)
    assert expected in text_of(run_cli("seek", name, "orders", "--kafka", "127.0.0.1:1", *options))


# The parameter is how many messages the consumer group processed before the app took it over.
@pytest.mark.parametrize("already_consumed", [0, 5])
def test_running_consumer_is_rewound(shop, mongod, already_consumed):
    shop.produce(range(5))
    if already_consumed:
        commit_offset(shop, already_consumed, TOOL_METADATA)
    app = shop.app()
    shop.add_insert_handler(app)
    with shop.running(app):
        eventually(lambda: app.partitions() and len(shop.effects) == 5 - already_consumed)
        assert "About 2 messages" in seek(shop, mongod, "--from", "3", "--yes").output
        shop.produce([5])
        eventually(lambda: len(shop.effects) == 8 - already_consumed)
    assert shop.effects == [*"01234"[already_consumed:], *"345"]


def test_existing_consumer_group_can_be_rewound_before_the_app_first_starts(mock_shop, mongod):
    commit_offset(mock_shop, 6, TOOL_METADATA)
    result = seek(mock_shop, mongod, "--from", "2", "--partition", "0", "--yes")
    assert "About 4 messages" in result.output
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    mock_shop.consume(app)
    assert mock_shop.effects == [*"23456789"]


def test_messages_can_be_skipped_in_one_partition(mock_shop, mongod):
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    mock_shop.consume(app)
    mock_shop.produce("abc")
    result = seek(mock_shop, mongod, "--from", "12", "--partition", "0", "--yes")
    assert "and 2 skipped" in result.output
    mock_shop.consume(app)
    assert mock_shop.effects == [*"0123456789", "c"]


@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ((), "/0 2 2 0 "),
        (("--from", "0"), "/0 2 2 0 "),
        (("--from", "first"), "--from must be an offset"),
        (("--from", "2999-01-01", "--yes"), "is in the future"),
        (("--from", "0", "--partition", "1", "--yes"), "has no partition 1"),
        (("--from", "3", "--yes"), "would skip future messages"),
        (("--from", "1799121600000", "--yes"), "would skip future messages"),  # not a time
    ],
)
def test_nothing_changes_without_a_valid_target_and_confirmation(shop, mongod, options, expected):
    shop.produce(range(2))
    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app)
    result = seek(shop, mongod, *options, answer="n\n")
    assert expected in text_of(result)
    assert shop.stored_offsets == {0: 2}


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("saferetry seek biling {}", "has never consumed"),
        ("saferetry seek {} ordres", "'ordres'"),
        ("", "has no partition 9"),
    ],
)
def test_unknown_app_topic_or_partition_is_reported(shop, mongod, command, message):
    shop.produce(range(2))
    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app)
    options = ["--from", "earliest", "--yes"]
    if not command:
        options += ["--partition", "9"]
    result = seek(shop, mongod, *options, command=command.format(shop.name))
    assert message in str(result.exception)
    assert len(shop.db.saferetry_progress.distinct("_id.app")) == 1


def test_pending_dead_letter_does_not_override_the_requested_offset(shop, mongod):
    shop.produce(range(5))
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    shop.consume(app)
    progress = shop.db.get_collection("saferetry_progress", write_concern=WriteConcern("majority"))
    progress.update_one({}, {"$set": {"dead": 3}})
    seek(shop, mongod, "--from", "1", "--yes")
    shop.consume(app)
    assert shop.effects == [*"01234", *"1234"]


def test_command_suggested_by_the_error_recovers_lost_offsets(mock_shop, mongod):
    commit_offset(mock_shop, 6, OUR_METADATA)
    app = mock_shop.app()
    mock_shop.add_insert_handler(app)
    with pytest.raises(SafeRetryError) as caught:
        mock_shop.run(app)
    (command,) = re.findall("`(saferetry seek [^`]* committed)`", str(caught.value))
    assert seek(mock_shop, mongod, "--from", "committed", "--yes", command=command).exit_code == 0
    mock_shop.consume(app)
    assert mock_shop.effects == [*"6789"]


@pytest.fixture
def app(shop):
    """An app that has processed two of five messages."""
    produce_singly(shop, range(5))
    store_offset(shop, 2)
    app = shop.app()
    shop.add_insert_handler(app)
    return app


def test_latest_drops_the_backlog_and_says_so(shop, app, cli):
    output = text_of(cli(app, "seek", shop.name, "--from", "latest", "--yes"))
    assert "3 skipped. Skipped messages get no dead letters" in output
    assert f"{shop.name}/0 now continues at offset 5" in output
    assert shop.stored_offsets == {0: 5}


@pytest.mark.parametrize("stored", [5, 9], ids=["caught up", "truncated"])
def test_latest_is_the_end_of_the_log_and_never_before_it(shop, cli, stored):
    shop.produce(range(5))
    store_offset(shop, stored)
    app = shop.app()
    shop.add_insert_handler(app)
    assert cli(app, "seek", shop.name, "--from", "latest", "--yes").exit_code == 0
    assert shop.stored_offsets == {0: 5}


def test_forward_seek_does_not_rewind_a_consumer_that_has_passed_its_target(
    shop, app, cli, monkeypatch
):
    monkeypatch.setattr(
        "saferetry._tools.cli.offsets.confirm", lambda *_, **__: store_offset(shop, 4)
    )
    assert "is unchanged" in cli(app, "seek", shop.name, "--from", 3).output
    assert shop.stored_offsets == {0: 4}


@pytest.mark.apache_kafka
def test_time_selects_the_first_message_since_then(shop, cli):
    now = int(datetime.now(UTC).timestamp())
    for hours in (5, 4, 3, 2):
        produce(shop, b"order", timestamp=(now - hours * 3600) * 1000)
    app = shop.app()
    shop.add_insert_handler(app)
    exact = datetime.fromtimestamp(now - 4 * 3600, UTC).isoformat()
    for start, offset in ((exact, 1), ("1h", 4), ("150m", 3), ("1969-01-01", 0)):
        result = cli(app, "seek", shop.name, "--from", start, "--yes")
        assert f"now continues at offset {offset}." in result.output
        assert shop.stored_offsets.get(0, 0) == offset


@pytest.mark.parametrize("start", [1, 0])
def test_rewind_warns_that_nested_calls_write_nothing(shop, async_app, cli, start):
    produce_singly(shop, range(2))
    store_offset(shop, 2)
    app = async_app

    @app.once(key="order")
    async def charge(order): ...

    @app.topic(shop.name)
    async def pay(message):
        await charge(message.value())

    output = text_of(cli(app, "seek", shop.name, "--from", start, "--yes"))
    assert "@app.once function (charge), that call writes nothing" in output
    # For a part of a topic, a new name would let the duplicates of earlier messages pass.
    assert ("give it a new `name=`" in output) == (start == 0)
    assert ("`saferetry records forget`" in output) == (start > 0)
    assert shop.stored_offsets.get(0, 0) == start


@pytest.mark.parametrize("has_key", [True, False])
def test_rewind_says_before_it_asks_that_recorded_keys_are_skipped(shop, async_app, cli, has_key):
    produce_singly(shop, range(2))
    store_offset(shop, 2)
    keyed = {"key": "number", "same": ()}

    async def count(number: int): ...

    async_app.topic(shop.name, **(keyed if has_key else {}))(count)
    async_app.topic("other", **keyed)(count)

    output = text_of(cli(async_app, "seek", shop.name, "--from", 0))
    assert f"About 2 messages will be {'delivered again' if has_key else 'reprocessed'}" in output
    assert ("skips each message whose key still has a record" in output) == has_key
    assert ("use --forget-keys" in output) == has_key
    assert shop.stored_offsets == {0: 2}


@pytest.mark.parametrize(
    ("name", "expected"), [("biling", "has never consumed"), ("biling:app", "cannot import")]
)
def test_misspelt_app_is_an_error_even_without_a_target(shop, app, mongod, name, expected):
    result = seek(shop, mongod, command=f"saferetry seek {name} {shop.name}")
    assert expected in str(result.exception)


def test_name_with_a_colon_is_still_a_name(shop, mongod):
    produce_singly(shop, range(2))
    app = App("team:billing", shop.app().client, database=shop.db.name)
    shop.add_insert_handler(app)
    shop.consume(app)
    seek(shop, mongod, "--from", "1", "--yes", command=f"saferetry seek {app.name} {shop.name}")
    assert shop.stored_offsets == {0: 1}


def refuse_commits(monkeypatch, *, after=0):
    """Refuse commits as a group with members does, and give the command no time to wait."""

    class Refused(Consumer):
        accepted = after

        def __init__(self, settings):
            super().__init__(settings)
            self.has_members = settings["group.id"] != "saferetry-probe"

        def commit(self, **arguments):
            if not self.has_members:
                return super().commit(**arguments)
            if Refused.accepted:
                Refused.accepted -= 1
                return super().commit(**arguments)
            return [mock.Mock(error=KafkaError(KafkaError.UNKNOWN_MEMBER_ID))]

    use_consumer(monkeypatch, Refused)
    monkeypatch.setattr(
        "saferetry._worker.consumer.admin.seek.ask_patiently", lambda request: request()
    )


@pytest.mark.parametrize(("stored", "has_worker"), [(3, True), (6, False), (6, True)])
def test_rewind_that_a_foreign_offset_would_undo_changes_nothing(
    mock_shop, mongod, monkeypatch, stored, has_worker
):
    store_mock_offset(mock_shop, stored)
    commit_offset(mock_shop, 6, TOOL_METADATA)
    if has_worker:
        note = {"running": [{"worker": "a", "until": datetime(2200, 1, 1, tzinfo=UTC)}]}
        mock_shop.db.get_collection(
            "saferetry_progress", write_concern=WriteConcern("majority")
        ).insert_one({"_id": {"app": mock_shop.name, "topic": mock_shop.name}, **note})
    refuse_commits(monkeypatch)
    result = seek(mock_shop, mongod, "--from", "2", "--partition", "0", "--yes")
    assert "nothing was changed" in str(result.exception)
    assert mock_shop.stored_offsets == {0: stored}


def test_commit_that_is_refused_only_after_the_move_is_reported(mock_shop, mongod, monkeypatch):
    commit_offset(mock_shop, 6, TOOL_METADATA)
    refuse_commits(monkeypatch, after=1)
    result = seek(mock_shop, mongod, "--from", "2", "--partition", "0", "--yes")
    assert f"later offset of {mock_shop.name}/0" in str(result.exception)
    assert "now continues" not in result.output


@pytest.mark.parametrize(("committed", "metadata"), [(6, OUR_METADATA), (2, TOOL_METADATA)])
def test_refused_commit_is_no_error_if_a_worker_will_start_at_the_target(
    mock_shop, mongod, monkeypatch, committed, metadata
):
    store_mock_offset(mock_shop, 6)
    commit_offset(mock_shop, committed, metadata)
    refuse_commits(monkeypatch)
    result = seek(mock_shop, mongod, "--from", "2", "--partition", "0", "--yes")
    assert result.exit_code == 0
    assert "a plain consumer in the group would undo the move" in text_of(result)
    assert mock_shop.stored_offsets == {0: 2}


@pytest.mark.parametrize(
    ("stored", "metadata", "is_named"),
    [(None, OUR_METADATA, True), (None, TOOL_METADATA, False), (6, OUR_METADATA, False)],
)
def test_database_that_lacks_the_apps_offsets_is_named_before_the_question(
    mock_shop, mongod, stored, metadata, is_named
):
    if stored:
        store_mock_offset(mock_shop, stored)
    commit_offset(mock_shop, 6, metadata)
    output = text_of(seek(mock_shop, mongod, "--from", "0", answer="n\n"))
    assert (f"The database {mock_shop.db.name!r} has no offset" in output) is is_named


def add_eager_member(monkeypatch, topic):
    member = mock.Mock(assignment=mock.Mock(topic_partitions=[mock.Mock(topic=topic)]))
    group = mock.Mock(type=ConsumerGroupType.CLASSIC, partition_assignor="range", members=[member])
    monkeypatch.setattr("saferetry._worker.kafka.cluster.Cluster.describe_group", lambda *_: group)


def test_member_that_consumes_another_topic_prevents_no_rewind(mock_shop, mongod, monkeypatch):
    store_mock_offset(mock_shop, 6)
    add_eager_member(monkeypatch, "invoices")
    assert seek(mock_shop, mongod, "--from", "2", "--partition", "0", "--yes").exit_code == 0
    assert mock_shop.stored_offsets == {0: 2}


def test_rewind_beside_members_with_an_eager_strategy_changes_nothing(
    mock_shop, mongod, monkeypatch
):
    store_mock_offset(mock_shop, 6)
    add_eager_member(monkeypatch, mock_shop.name)
    result = seek(mock_shop, mongod, "--from", "2", "--partition", "0", "--yes")
    assert "nothing was changed" in str(result.exception)
    assert mock_shop.stored_offsets == {0: 6}


def test_plan_counts_from_a_later_foreign_offset(mock_shop, mongod):
    store_mock_offset(mock_shop, 2)
    commit_offset(mock_shop, 8, TOOL_METADATA)
    output = text_of(seek(mock_shop, mongod, "--from", "5", "--partition", "0", answer="n\n"))
    assert f"has moved the group's offset of {mock_shop.name}/0 to 8" in output
    assert "About 3 messages will be reprocessed and 0 skipped" in output


@pytest.mark.apache_kafka
@pytest.mark.parametrize("strategy", ["range", "cooperative-sticky"])
def test_rewind_waits_for_the_end_of_a_plain_consumers_membership(
    shop, mongod, monkeypatch, strategy
):
    shop.produce(range(5))
    settings = {"auto.offset.reset": "earliest", "partition.assignment.strategy": strategy}
    with group_client(shop, **settings) as plain:
        plain.subscribe([shop.name])
        assert len(plain.consume(5, PATIENCE)) == 5
        plain.commit(asynchronous=False)
        with monkeypatch.context() as impatient:
            impatient.setattr("saferetry._worker.consumer.admin.reading.REQUEST_TIMEOUT", 0.5)
            refused = seek(shop, mongod, "--from", "2", "--yes")
        assert "session.timeout.ms" in str(refused.exception)
        assert shop.stored_offsets == {}

    assert seek(shop, mongod, "--from", "2", "--yes").exit_code == 0
    app = shop.app()
    shop.add_insert_handler(app)
    shop.consume(app)
    assert shop.effects == [*"234"]


@pytest.mark.apache_kafka
@pytest.mark.parametrize(
    ("settings", "target", "is_refused"),
    [
        ({"partition.assignment.strategy": "range"}, 2, True),
        ({"partition.assignment.strategy": "range"}, 5, False),
        ({"partition.assignment.strategy": "cooperative-sticky"}, 2, False),
        pytest.param({"group.protocol": "consumer"}, 2, False, marks=pytest.mark.consumer_protocol),
    ],
)
def test_only_a_rewind_beside_members_that_cannot_be_workers_is_refused(
    shop, mongod, settings, target, is_refused
):
    shop.produce(range(5))
    store_offset(shop, 4)
    with group_client(shop, **{"enable.auto.commit": False, **settings}) as member:
        member.subscribe([shop.name])
        eventually(lambda: member.poll(0.1) or member.assignment())
        result = seek(shop, mongod, "--from", str(target), "--yes")
    assert "would undo the move" in text_of(result)
    assert bool(result.exit_code) is is_refused
    assert shop.stored_offsets == {0: 4 if is_refused else target}
