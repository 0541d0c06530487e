"""What `saferetry dead-letters` tells an operator, and `discard`."""

import base64
import json
import re

import pytest
from confluent_kafka import Message, TopicPartition
from pydantic import BaseModel
from pymongo import monitoring

from saferetry import App, MongoClient
from saferetry._base.steps import run
from saferetry._tools.cli.dead_letters import format_time
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue, LetterFilter
from saferetry._worker.registry import registry_of
from saferetry.errors import ConfigurationError
from tests.support import fail_command
from tests.tools.cli.shop_commands import async_app, cli, fail, store_offset, text_of
from tests.worker.consumer.dead_letters import open_queue, write_letter_of_0_2

__all__ = ["async_app", "cli", "fail"]


class Order(BaseModel):
    price: int


@pytest.fixture
def app(shop):
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    return app


def listed(cli, app, field, *options):
    lines = cli(app, "dead-letters list", "--json", *options).stdout.splitlines()
    return [json.loads(line)[field] for line in lines]


def backlog_of(shop, app):
    """Return the number of waiting letters, and the origins of the lost ones."""
    registry = registry_of(app)
    kafka = {"bootstrap.servers": shop.kafka.address, "fetch.wait.max.ms": 10}
    queue = DeadLetterQueue(app.name, registry.records, registry.topics, kafka)
    return sum(entry.state == "waiting" for entry in queue.scan(LetterFilter())), queue.find_lost()


def test_letter_has_its_key_and_only_a_permitted_reason(app, fail, cli, monkeypatch):
    with pytest.raises(ValueError, match="price") as invalid:
        Order.model_validate({"secret": 1})
    fail(invalid.value, key=b"order-7")
    fail(ValueError("no price"))
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    fail(ValueError("no price"))
    assert listed(cli, app, "reason") == ["price (missing)", None, "no price"]
    assert listed(cli, app, "key") == ["order-7", None, None]
    output = cli(app, "dead-letters list").stdout
    assert "waiting  order-7\n  ValidationError: price (missing)\n" in output
    assert "SAFERETRY_ERROR_DETAILS" in cli(app, "dead-letters list").stderr
    assert "DETAILS" not in cli(app, "dead-letters list", "--key", "order-7").stderr


def test_show_has_the_whole_message_and_no_command_prints_control_characters(shop, app, fail, cli):
    value = b"[bold]first\n\x1b[2J\xff"
    fail()
    fail(key=b"\x1b]0;" + b"k" * 200, value=value, headers=[("trace", b"a\rb"), ("empty", None)])
    origin = ("--origin", f"{shop.name}/0/1")
    shown = cli(app, "dead-letters show", *origin).output
    assert "\n  [bold]first\n  \\x1b[2J\\xff\n" in shown
    assert "trace: a\\rb" in shown
    for line in (shown + cli(app, "dead-letters list").output).split("\n"):
        assert line.isprintable()
        assert len(line) <= 80
    content = json.loads(cli(app, "dead-letters show", *origin, "--json").stdout)
    assert base64.b64decode(content["value_base64"]) == value
    assert cli(app, "dead-letters show", f"{shop.name}/0/2").exit_code == 1


def test_redrive_shows_the_whole_exception_but_does_not_log_it(shop, fail, cli, caplog):
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(message):
        raise LookupError(message.key().decode()) from ValueError(message.value().decode())

    fail(key=b"order\x1b7", value=b"no price")
    errors = cli(app, "dead-letters redrive", "--yes").stderr
    assert "LookupError: order\\x1b7" in errors
    assert "ValueError: no price" in errors
    assert set(re.findall(r'File "(.*?)"', errors + caplog.text)) == {__file__}
    assert "offset 0: LookupError" in caplog.text
    assert "no price" not in caplog.text


@pytest.mark.parametrize("command", ["list", "show", "redrive", "discard"])
def test_old_messages_that_have_just_failed_are_counted_outside_the_filter(app, fail, cli, command):
    fail(age=7200)
    fail(age=7200)
    output = text_of(cli(app, f"dead-letters {command}", "--since", "1h"))
    assert "no dead letters match; 2 waiting outside the filter" in output
    assert "a message's own timestamp, not the time of its failure" in output


def test_an_async_app_counts_the_messages_outside_the_filter_too(shop, async_app, fail, cli):
    @async_app.topic(shop.name, dead_letters=shop.dead)
    async def ignore(_message):
        pass

    fail(age=7200)
    output = text_of(cli(async_app, "dead-letters redrive", "--since", "1h"))
    assert "no dead letters match; 1 waiting outside the filter" in output


def test_only_waiting_messages_are_counted_outside_the_filter(shop, app, fail, cli):
    fail(ValueError())
    fail()
    fail()
    fail(is_kept=False)
    fail()
    write_letter_of_0_2(shop, 0, error="unknown")  # second letters of two messages
    write_letter_of_0_2(shop, 1, error="unknown")
    cli(app, "dead-letters discard", f"{shop.name}/0/2", "--yes")
    output = text_of(cli(app, "dead-letters list", "--error", "ValueError"))
    assert "1 waiting; 2 waiting outside the filter" in output
    assert "timestamp" not in output
    assert "outside" not in text_of(cli(app, "dead-letters list"))


def test_since_and_until_take_an_age(shop, app, fail, cli):
    fail(age=7200)
    fail(age=60)
    assert listed(cli, app, "origin", "--since", "1h") == [f"{shop.name}/0/1"]
    assert listed(cli, app, "origin", "--until", "1.5h") == [f"{shop.name}/0/0"]


@pytest.mark.parametrize(
    ("command", "options", "expected"),
    [
        ("list", ["--since", "yesterday"], "--since must be a time such as"),
        ("list", ["--until", "9" * 30 + "d"], "--until must be a time such as"),
        ("show", ["--origin", "orders/zero"], "an origin is topic, topic/partition"),
        ("discard", ["--yes"], "say what to discard"),
    ],
)
def test_bad_input_is_named(app, cli, command, options, expected):
    assert expected in str(cli(app, f"dead-letters {command}", *options).exception)


def test_discarded_message_is_never_redriven(shop, app, fail, cli):
    for _ in range(3):
        fail()
    cli(app, "dead-letters redrive", "--origin", f"{shop.name}/0/0", "--yes")
    cli(app, "dead-letters discard", "--all", answer="n\n")
    discard = ("dead-letters discard", "--origin", f"{shop.name}/0/1", "--yes")
    assert cli(app, *discard).stdout.endswith("\n1 discarded\n")
    assert "Nothing to discard" in cli(app, *discard).stdout
    assert listed(cli, app, "state") == ["redriven", "discarded", "waiting"]
    cli(app, "dead-letters redrive", "--include-unverified", "--yes")
    assert shop.effects == ["0", "2"]


def test_each_command_selects_by_key_or_by_origins_as_arguments(shop, app, fail, cli):
    for key in b"order-7", b"order-70", None, b"order-7":
        fail(key=key)
    fail(key=b"order-7", is_kept=False)
    origins = [f"{shop.name}/0/{offset}" for offset in range(5)]
    assert listed(cli, app, "origin", "--key", "order-7") == [origins[0], origins[3]]
    assert listed(cli, app, "origin", "--origin", origins[1]) == [origins[1]]
    assert "no dead letters match" in cli(app, "dead-letters list", "--key", "order").stderr
    cli(app, "dead-letters redrive", "--origin", origins[0], "--yes")
    cli(app, "dead-letters discard", origins[2], "--yes")
    cli(app, "dead-letters discard", "--key", "order-70", "--yes")
    assert listed(cli, app, "state") == ["redriven", "discarded", "discarded", "waiting", "lost"]


def test_the_table_is_in_the_order_of_the_origins(shop, app, fail, cli):
    for offset in range(11):
        fail(is_kept=offset % 2)
    table = cli(app, "dead-letters list").stdout
    assert re.findall(rf"{shop.name}/0/(\d+)", table) == list(map(str, range(11)))


def test_records_tell_what_has_become_of_a_failed_message(shop, fail, cli):
    app = shop.app()
    app.topic(shop.name, dead_letters=shop.dead)(lambda message: None)
    origins = [f"{shop.name}/0/{offset}" for offset in range(4)]

    def states():
        lines = cli(app, "records show", "<lambda>", *origins, "--json").stdout.splitlines()
        return [json.loads(line)["state"] for line in lines]

    for _ in range(3):
        fail()
    store = store_offset(shop, 4)
    cli(app, "dead-letters redrive", "--origin", origins[0], "--yes")
    cli(app, "dead-letters discard", origins[1], "--yes")
    assert states() == ["redriven", "failed", "failed", "passed"]
    run(store.overwrite(1))
    store_offset(shop, 4)
    assert states() == ["redriven", "passed", "passed", "passed"]


def test_of_a_redrive_and_a_discard_only_the_first_counts(shop, app, fail):
    fail()
    fail()
    queue = open_queue(shop, app)
    first, second = queue.scan(LetterFilter())
    assert list(queue.redrive([first])) == [True]
    assert queue.discard([first.record, second.record]) == 1
    assert list(queue.redrive([second])) == []
    assert shop.effects == ["0"]
    assert [entry.state for entry in queue.scan(LetterFilter())] == ["redriven", "discarded"]


def test_message_that_is_rewound_during_a_redrive_is_left_to_the_consumer(shop, app, fail):
    fail()
    queue = open_queue(shop, app)
    entries = list(queue.scan(LetterFilter()))
    run(store_offset(shop, 1).overwrite(0))
    assert list(queue.redrive(entries)) == []
    assert shop.effects == []


def test_missing_letter_is_lost_until_it_is_discarded(shop, app, fail, cli):
    assert backlog_of(shop, app) == (0, [])
    fail(is_kept=False)
    fail(ValueError())
    lost = f"{shop.name}/0/0"
    assert backlog_of(shop, app) == (1, [lost])
    listing = text_of(cli(app, "dead-letters list"))
    assert f"{lost} - lost - " in listing
    assert "1 waiting, 1 lost" in listing
    assert listed(cli, app, "state", "--error", "KeyError") == []
    assert listed(cli, app, "state", "--origin", f"{shop.name}/0/1") == ["waiting"]
    cli(app, "dead-letters discard", "--origin", lost, "--yes")
    assert backlog_of(shop, app) == (1, [])


@pytest.mark.apache_kafka
def test_letter_that_retention_has_deleted_is_listed_as_lost(app, shop, fail, cli):
    fail()
    for deletion in shop.kafka.admin.delete_records([TopicPartition(shop.dead, 0, 1)]).values():
        deletion.result(60)
    assert listed(cli, app, "state") == ["lost"]


def test_letters_without_keys_are_redriven_in_order(shop, fail, cli):
    shop.dead += ".wide"
    shop.kafka.create_topic(shop.dead, 3)
    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    for _ in range(12):
        fail()
    cli(app, "dead-letters redrive", "--yes")
    assert shop.effects == [str(offset) for offset in range(12)]


def test_listing_needs_no_query_for_each_letter_and_scans_no_records(shop, mongod, fail, cli):
    class Finds(monitoring.CommandListener):
        def started(self, event):
            if event.command_name == "find":
                finds.append(event.command)

        succeeded = failed = lambda _self, _event: None

    finds = []
    for _ in range(10):
        fail()
    with MongoClient(mongod.uri, event_listeners=[Finds()]) as client:
        app = App(shop.name, client, database=shop.db.name)
        shop.add_insert_handler(app, dead_letters=shop.dead)
        assert listed(cli, app, "state") == 10 * ["waiting"]
    assert len(finds) == 4
    for find in finds:
        if find["find"] == "saferetry_redriven":
            plan = shop.db.saferetry_redriven.find(find["filter"]).explain()["queryPlanner"]
            assert "COLLSCAN" not in str(plan["winningPlan"])


def test_redrive_that_an_outage_stops_names_the_cause_without_a_traceback(
    shop, app, fail, cli, admin
):
    fail()
    with fail_command(admin, app_name=shop.name, commands=["insert"], errorCode=14031):
        result = cli(app, "dead-letters redrive", "--yes")
    assert re.search("not at fault .*OutOfDiskSpace", str(result.exception))
    assert "Traceback" not in result.output
    assert listed(cli, app, "state") == ["waiting"]


def test_redrive_that_the_program_stops_shows_where(shop, fail, cli):
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(message):
        raise ConfigurationError("no client")

    fail()
    result = cli(app, "dead-letters redrive", "--yes")
    assert "not at fault" in str(result.exception)
    assert "Traceback" in result.stderr


def test_show_names_a_lost_letter(shop, app, fail, cli):
    fail(is_kept=False)
    assert f"{shop.name}/0/0 state lost" in text_of(cli(app, "dead-letters show"))
    assert json.loads(cli(app, "dead-letters show", "--json").stdout)["state"] == "lost"


@pytest.mark.parametrize("command", [["redrive"], ["discard", "--all"]], ids=" ".join)
def test_what_was_discarded_during_the_question_is_reported(
    shop, app, fail, cli, monkeypatch, command
):
    def discard_first(*_, **__):
        queue = open_queue(shop, app)
        first, _second = queue.scan(LetterFilter())
        queue.discard([first.record])

    fail()
    fail()
    monkeypatch.setattr("saferetry._tools.cli.dead_letters.confirm", discard_first)
    result = cli(app, f"dead-letters {command[0]}", *command[1:])
    assert re.search(r"\n1 were .* in the meantime", result.stdout)
    assert "0" not in shop.effects


def test_timestamp_in_nanoseconds_is_shown_as_a_number():
    assert format_time(Message("orders", 0, 0, timestamp=(1, 10**18))) == str(10**18)


def test_single_messages_can_be_named_beside_a_partition(shop, app, fail, cli):
    for _ in range(3):
        fail()
    first, second, third = listed(cli, app, "origin")
    topic, _, offset = third.split("/")
    origins = [first, f"{topic}/00/0{offset}", f"{topic}/1"]
    named = [word for origin in origins for word in ("--origin", origin)]
    assert listed(cli, app, "origin", *named) == [first, third]
    assert listed(cli, app, "origin", *named, "--origin", f"{topic}/0") == [first, second, third]
