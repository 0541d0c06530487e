"""A service and its commands work with exactly what the doctor asks for, on the strict API."""

import json
import re
from pathlib import Path

import pytest
from pymongo.server_api import ServerApi

from saferetry import App, MongoClient
from saferetry._base import own_collections
from tests.support import eventually
from tests.support.outbox_worker import running
from tests.tools.cli.runner import run_cli
from tests.tools.cli.shop_commands import cli, produce_singly

__all__ = ["cli"]

pytestmark = [pytest.mark.server, pytest.mark.xdist_group("logins")]

ROOT = Path(__file__).parents[3]
MANUAL = ROOT / "docs/operations.md"
ACTIONS = {each.name: list(each.actions) for each in own_collections.ALL}


def rights(uri):
    findings = json.loads(run_cli("doctor", uri, "--json").stdout)
    return next(finding for finding in findings if finding["topic"] == "rights")


def asked_for(uri):
    """Return the actions that the doctor finds missing, by collection."""
    lacking = rights(uri)["found"].partition(": ")[2]
    parts = [part.split(" on ") for part in lacking.split("; ")]
    return {collection: actions.split(", ") for actions, collection in parts}


@pytest.mark.parametrize("publishes", [False, pytest.param(True, marks=pytest.mark.apache_kafka)])
def test_a_service_runs_with_exactly_those_privileges(
    secured, database, shop, cli, caplog, publishes
):
    uri = secured.create_user(database, roles=[])
    secured.grant(database, {**asked_for(uri), "effects": ["insert"]})
    assert not rights(uri)["is_wrong"]
    broken = {"failing", "given up", "mail"}
    mails = []

    with MongoClient(uri, server_api=ServerApi("1", strict=True)) as client:
        app = App(shop.name, client)

        @app.after_commit(name="mail", retry_for=0.001)
        def mail(value: str):
            if "mail" in broken:
                raise ValueError
            mails.append(value)

        @app.once(key="value", name="book")
        def book(value):
            client[database].effects.insert_one({"value": value})
            mail(value)
            if publishes:
                app.publish(f"{shop.name}.out", value.encode())

        @app.topic(shop.name, dead_letters=shop.dead)
        def handle(message):
            if (value := message.value().decode()) in broken:
                raise ValueError
            book(value)

        def command(words, *options, status=0):
            result = cli(app, words, *options)
            assert (result.exit_code, result.stderr.count("saferetry:")) == (status, 0)
            assert not result.exception or isinstance(result.exception, SystemExit)
            return result.stdout

        shop.kafka.create_topic(f"{shop.name}.out")
        produce_singly(shop, ["good", "failing", "given up"])
        with shop.running(app) as run:
            eventually(lambda: run.done() or shop.stored_offsets == shop.produced)
            eventually(lambda: run.done() or app.backlog()["parked"] == 1, interval=0.1)
        assert "dead letter" in command("status", status=1)

        broken -= {"failing", "mail"}
        produce_singly(shop, ["skipped"])
        command("skip", shop.name, "--partition", 0, "--through", 3, "--yes")
        command("dead-letters list")
        command("dead-letters discard", f"{shop.name}/0/2", f"{shop.name}/0/3", "--yes")
        command("dead-letters redrive", "--yes")
        command("calls list")
        command("calls retry", "--all", "--yes")
        assert "completed" in command("records show", "book", "good")
        command("records forget", "book", "good", "--yes")
        command("seek", shop.name, "--from", "latest", "--yes")

        with shop.running(app) as run:
            eventually(lambda: run.done() or app.backlog()["oldest"] is None, interval=0.1)
        command("status")

    assert shop.effects == sorted(mails, reverse=True) == ["good", "failing"]
    if publishes:
        assert [each.value() for each in shop.read(f"{shop.name}.out", 2)] == [b"good", b"failing"]
    assert not re.search("Unauthorized|may leave|cannot add", caplog.text)


def test_timers_need_no_further_privilege(secured, database, shop, cli, caplog):
    uri = secured.create_user(database, roles=[])
    secured.grant(database, {**ACTIONS, "effects": ["insert"]})
    with MongoClient(uri, server_api=ServerApi("1", strict=True)) as client:
        app = App(shop.name, client)

        @app.timer
        def expire(value):
            client[database].effects.insert_one({"value": value})
            expire.after(3_600, "later")

        app.once(key="value")(lambda value: expire.after(0, value))("now")
        with running(app):
            eventually(lambda: shop.effects == ["now"])
        assert "scheduled timers 1" in cli(app, "status").stdout
        assert "Scheduled calls: 1." in cli(app, "calls list", "--scheduled").stdout
    assert not re.search("Unauthorized|may leave|cannot add", caplog.text)


def test_the_source_names_no_other_collection():
    sources = "".join(path.read_text() for path in (ROOT / "src/saferetry").rglob("*.py"))
    assert set(re.findall(r'COLLECTION = "(saferetry_\w+)"', sources)) <= ACTIONS.keys()


def test_the_manual_lists_the_same_privileges():
    rows = re.findall(r"^\| `(saferetry_\w+)` \| (.*) \|$", MANUAL.read_text(), re.MULTILINE)
    assert {name: re.findall(r"\w+", actions) for name, actions in rows} == ACTIONS


def test_a_replica_set_needs_no_list_of_collections(secured, database):
    uri = secured.create_user(database, roles=[])
    secured.grant(database, {**ACTIONS, "effects": ["insert"]})
    with MongoClient(uri) as client:

        @App(database, client).once(key="value", name="book")
        def book(value):
            client[database].effects.insert_one({"value": value})

        book("paid")
    assert secured.root[database].effects.distinct("value") == ["paid"]
