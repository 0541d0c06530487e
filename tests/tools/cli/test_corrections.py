"""`saferetry dead-letters redrive --value-file` lets exactly one value of a message take effect."""

import hashlib
import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from threading import Barrier

import pytest

from saferetry._base.steps import run
from saferetry._worker.consumer.admin.redrive import LetterFilter
from tests.support import PATIENCE
from tests.tools.cli.shop_commands import async_app, cli, fail, store_offset, text_of
from tests.worker.consumer.dead_letters import open_queue, write_letter_of_0_2

__all__ = ["async_app", "cli", "fail"]

pytestmark = pytest.mark.extended


@pytest.fixture(params=["sync", "async"])
def app(request, shop):
    """An app that inserts each message's value as a number."""
    if request.param == "sync":
        return with_handler(shop, shop.app())
    app = request.getfixturevalue("async_app")

    @app.topic(shop.name, value=int, dead_letters=shop.dead)
    async def add_async(message):
        await app.client[shop.db.name].effects.insert_one({"value": message.value()})

    return app


def with_handler(shop, app, before=lambda _message: None, **options):
    @app.topic(shop.name, value=int, dead_letters=shop.dead, **options)
    def add(message):
        before(message)
        app.client[shop.db.name].effects.insert_one({"value": message.value()})

    return app


@pytest.fixture
def correct(shop, cli, tmp_path):
    """Redrives the first message with a value."""

    def redrive(app, value, *options, answer="y\n"):
        (path := tmp_path / "value").write_bytes(value)
        arguments = ("--origin", f"{shop.name}/0/0", "--value-file", path, *options)
        return cli(app, "dead-letters redrive", *arguments, answer=answer)

    return redrive


def test_only_the_first_value_takes_effect_and_only_it_gives_status_0(shop, app, fail, correct):
    fail(value=b"1,000")
    results = [correct(app, value) for value in (b"1000", b"1000", b"1")]
    assert [result.exit_code for result in results] == [0, 0, 1]
    assert "was redriven with another value" in text_of(results[2])
    assert shop.effects == [1000]


def test_the_handler_gets_the_bytes_with_the_rest_of_the_original(shop, fail, correct):
    app, seen = shop.app(), []

    @app.topic(shop.name, dead_letters=shop.dead)
    def keep(message):
        seen.append(message)

    fail(value=b"1,000", key=b"alice", headers=[("trace", b"7")], age=7200)
    (entry,) = open_queue(shop, app).scan(LetterFilter())
    assert [correct(app, b"\xff1000\r\n").exit_code for _ in range(2)] == [0, 0]
    (message,) = seen
    assert (message.value(), message.key()) == (b"\xff1000\r\n", b"alice")
    assert (message.topic(), message.partition(), message.offset()) == (shop.name, 0, 0)
    assert message.headers() == [("trace", b"7")]
    assert message.timestamp() == entry.letter.message.timestamp()


def test_a_list_handler_gets_the_corrected_message_alone(shop, fail, correct):
    app, seen = shop.app(), []

    @app.topic(shop.name, value=int, batch=True, dead_letters=shop.dead)
    def add(messages):
        seen.append([each.value() for each in messages])

    fail(value=b"1,000")
    fail()
    assert correct(app, b"1000").exit_code == 0
    assert seen == [[1000]]


def test_list_and_show_tell_of_the_correction_whose_value_is_not_stored(shop, fail, correct, cli):
    app = with_handler(shop, shop.app())
    fail(value=b"1,000")
    fail()
    correct(app, b"1000 ")
    digest = hashlib.sha256(b"1000 ").hexdigest()
    assert "redriven, corrected" in cli(app, "dead-letters list").stdout
    assert cli(app, "dead-letters show").stdout.count("corrected") == 1
    assert f"corrected  {digest}\n" in cli(app, "dead-letters show").stdout
    listed = map(json.loads, cli(app, "dead-letters list", "--json").stdout.splitlines())
    states = [(each["state"], each["corrected"]) for each in listed]
    assert states == [("redriven", digest), ("waiting", None)]
    record = shop.db.saferetry_redriven.find_one({"corrected": digest})
    assert record.keys() == {"_id", "replays", "at", "corrected"}


def test_a_value_that_fails_leaves_the_message_waiting_for_another(shop, app, fail, correct):
    fail(value=b"1,000")
    result = correct(app, b"1.000,00")
    assert result.exit_code == 1
    assert "offset 0: ValueError" in result.stderr
    assert "is waiting. This value has not taken effect" in text_of(result)
    assert correct(app, b"1000").exit_code == 0
    assert shop.effects == [1000]


def test_after_a_plain_redrive_only_the_original_value_gives_status_0(shop, fail, correct, cli):
    app = with_handler(shop, shop.app())
    fail(value=b"7")
    cli(app, "dead-letters redrive", "--yes")
    assert [correct(app, value).exit_code for value in (b"8", b"7")] == [1, 0]
    assert shop.effects == [7]


def test_the_original_does_not_follow_its_correction(shop, fail, correct, cli):
    app = with_handler(shop, shop.app())
    fail(value=b"7")
    correct(app, b"8")
    assert "Nothing to redrive" in cli(app, "dead-letters redrive", "--yes").stderr
    assert correct(app, b"7").exit_code == 1
    assert shop.effects == [8]


def test_a_dry_run_and_a_declined_question_change_nothing(shop, fail, correct):
    app = with_handler(shop, shop.app())
    fail(value=b"1,000")
    dry_run = correct(app, b"1000", "--dry-run")
    assert dry_run.exit_code == 0
    assert f"4 bytes, and the SHA-256 {hashlib.sha256(b'1000').hexdigest()}" in text_of(dry_run)
    assert "transaction=False" not in text_of(dry_run)
    assert correct(app, b"1000", answer="n\n").exit_code == 1
    assert "pass --yes" in text_of(correct(app, b"1000", answer=""))
    assert shop.effects == []


def test_a_handler_without_a_transaction_is_corrected_with_a_warning(shop, fail, correct):
    app = with_handler(shop, shop.app(), transaction=False)
    fail(value=b"1,000")
    assert "would take effect too" in text_of(correct(app, b"1000"))
    assert [correct(app, value).exit_code for value in (b"1000", b"1")] == [0, 1]
    assert shop.effects == [1000]


@pytest.mark.parametrize("state", ["discarded", "ahead", "lost"])
def test_a_message_that_is_not_waiting_gives_status_1(shop, fail, correct, cli, state):
    app = with_handler(shop, shop.app())
    fail(is_kept=state != "lost")
    if state == "discarded":
        cli(app, "dead-letters discard", "--all", "--yes")
    elif state == "ahead":
        run(store_offset(shop, 1).overwrite(0))
    result = correct(app, b"0")
    assert result.exit_code == 1
    assert f"1 {state}" in text_of(result)
    assert shop.effects == []


def test_an_unverified_message_needs_its_option(shop, correct):
    app = with_handler(shop, shop.app())
    write_letter_of_0_2(shop, 0)
    assert correct(app, b"1000").exit_code == 1
    assert "it will write again" in text_of(correct(app, b"1000", "--include-unverified"))
    assert shop.effects == [1000]


def test_it_needs_exactly_one_letter(shop, correct):
    app = with_handler(shop, shop.app())
    assert "needs the message's dead letter" in text_of(correct(app, b"1000"))
    write_letter_of_0_2(shop, 0, value=b"of the former topic", error="KeyError")
    write_letter_of_0_2(shop, 0, value=b"1,000")
    ambiguous = correct(app, b"1000", "--include-unverified")
    assert ambiguous.exit_code == 1
    assert "2 messages have this origin" in text_of(ambiguous)
    assert shop.effects == []
    assert correct(app, b"1000", "--include-unverified", "--error", "ValueError").exit_code == 0


@pytest.mark.parametrize(
    ("origins", "content", "expected"),
    [
        ([], b"1", "name it with --origin topic/partition/offset"),
        (["/0"], b"1", "name it with --origin topic/partition/offset"),
        (["/0/0", "/0/1"], b"1", "name it with --origin topic/partition/offset"),
        (["/0/0"], b"", "is empty"),
        (["/0/0"], None, "Invalid value for '--value-file'"),
    ],
)
def test_bad_input_is_named(shop, fail, cli, tmp_path, origins, content, expected):
    fail()
    if content is not None:
        (tmp_path / "value").write_bytes(content)
    options = [f"--origin={shop.name}{origin}" for origin in origins]
    app = with_handler(shop, shop.app())
    result = cli(app, "dead-letters redrive", *options, "--value-file", tmp_path / "value", "--yes")
    assert result.exit_code != 0
    assert expected in text_of(result)
    assert shop.effects == []


@pytest.mark.parametrize(("other", "status"), [(b"1000", 0), (b"1", 1)])
def test_the_status_tells_whose_value_has_won_during_the_question(
    shop, app, fail, correct, monkeypatch, other, status
):
    def overtake(*_, **__):
        queue = open_queue(shop, with_handler(shop, shop.app()))
        queue.correct(*queue.scan(LetterFilter()), other)

    fail(value=b"1,000")
    monkeypatch.setattr("saferetry._tools.cli.dead_letters.confirm", overtake)
    assert correct(app, b"1000").exit_code == status
    assert shop.effects == [int(other)]


def test_of_two_operators_whose_handlers_run_at_once_one_wins(shop, fail):
    both_run = Barrier(2, timeout=PATIENCE)

    def operate(value):
        waits = [both_run.wait]
        queue = open_queue(shop, with_handler(shop, shop.app(), lambda _: waits and waits.pop()()))
        (entry,) = queue.scan(LetterFilter())
        return queue.correct(entry, value).has_taken_effect_with(value)

    fail(value=b"1,000")
    shop.db.create_collection("effects")
    with ThreadPoolExecutor(2) as pool:
        has_won = list(pool.map(operate, [b"1000", b"1"]))
    assert (has_won, shop.effects) in (([True, False], [1000]), ([False, True], [1]))


def test_a_commit_whose_reply_is_lost_gives_status_0(proxy, shop, fail, correct):
    lossy = proxy(command="commitTransaction", times=2)
    fail(value=b"1,000")
    assert correct(with_handler(shop, shop.app(lossy.uri())), b"1000").exit_code == 0
    assert lossy.hits == 2
    assert shop.effects == [1000]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("moment", "statuses", "effect"),
    [({"SHOP_KILL_AT": "1000"}, [0, 1], 1), ({"SHOP_KILL_WHEN_DONE": "true"}, [1, 0], 1000)],
    ids=["before the commit", "after the commit"],
)
def test_after_a_kill_the_status_tells_which_value_counts(
    shop, mongod, fail, correct, tmp_path, moment, statuses, effect
):
    fail(value=b"1,000")
    (tmp_path / "killed").write_bytes(b"1000")
    program = [sys.executable, "-c", "from saferetry._tools.cli.main import main; main()"]
    command = ["dead-letters", "redrive", "tests.worker.consumer.fixed_service:sync_app", "--yes"]
    options = ["--origin", f"{shop.name}/0/0", "--value-file", tmp_path / "killed"]
    service = {"SHOP_NAME": shop.name, "SHOP_DATABASE": shop.db.name, "SHOP_URI": mongod.uri}
    killed = subprocess.run(
        [*program, *command, *options],
        cwd=Path(__file__).parents[3],
        env={**os.environ, **service, **moment},
        check=False,
    )
    assert killed.returncode == -signal.SIGKILL
    app = with_handler(shop, shop.app())
    assert [correct(app, value).exit_code for value in (b"1", b"1000")] == statuses
    assert shop.effects == [effect]
