"""`saferetry doctor` finds what must be changed; `saferetry replay` lets messages be done again."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pymongo
import pytest
from pymongo.write_concern import WriteConcern
from typer.testing import CliRunner, Result

from saferetry._cli.main import app as command_line
from saferetry._cli.main import main
from saferetry.errors import SafeRetryError
from tests.conftest import RawClient
from tests.kafka.conftest import kafka, open_shop, shop
from tests.kafka.shop import Shop
from tests.kafka.test_start import OURS, TOOL, faithful, say
from tests.support import Mongod, eventually
from tests.support.broker import Broker
from tests.support.driving import short_heartbeats

__all__ = ["faithful", "kafka", "open_shop", "shop", "short_heartbeats"]

PASSWORD = "to/p s:cret@"
QUOTED = "to%2Fp+s%3Acret%40"


def run(*arguments: str, answer: str = "") -> Result:
    """Run a command; what `main` would print of an error is in `exception`."""
    done = CliRunner().invoke(command_line, arguments, answer)
    assert done.exception is None or isinstance(done.exception, SystemExit | SafeRetryError), (
        done.exception
    )
    return done


def changes(*arguments: str) -> dict[str, str]:
    """Return what the doctor wants changed, by topic; its exit status says whether there is anything."""
    done = run("doctor", *arguments, "--json")
    assert PASSWORD not in done.output
    assert QUOTED not in done.output
    wanted = {
        finding["topic"]: finding["change"]
        for finding in json.loads(done.output)
        if finding["is_wrong"]
    }
    assert done.exit_code == bool(wanted)
    return wanted


def test_a_replica_set_that_keeps_what_saferetry_leans_on_needs_no_change(
    mongod: Mongod, admin: RawClient, kafka: Broker, tmp_path: Path
) -> None:
    before = admin.test.list_collection_names()
    settings = tmp_path / "kafka.properties"
    settings.write_text(f"# for a broker with a login\nbootstrap.servers = {kafka.address}\n")
    uri = mongod.uri.replace("/?", "/test?")
    done = run(
        "doctor", f"{uri}&w=majority&socketTimeoutMS=5000", "--facts", "--kafka", str(settings)
    )
    assert done.exit_code == 0
    assert "MUST" not in done.output
    assert "better" not in done.output
    assert re.search(r"the same write again \[\].*after killSessions \[251\]", done.output)
    assert admin.test.list_collection_names() == before


@pytest.mark.parametrize(
    ("options", "change"),
    [
        ("retryWrites=false", {"writes": "retryWrites"}),
        ("w=0", {"write concern": "w=majority"}),
        ("socketTimeoutMS=1000", {}),
    ],
)
def test_an_option_that_breaks_a_promise_must_go(
    mongod: Mongod, options: str, change: dict[str, str]
) -> None:
    found = changes(f"{mongod.uri}&{options}")
    assert found.keys() == change.keys()
    assert all(change[topic] in found[topic] for topic in change)


def test_the_switch_must_not_stay_off(mongod: Mongod, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("SAFERETRY_DISABLED", "true")
    assert "SAFERETRY_DISABLED" in changes(mongod.uri)["writes"]


def test_a_standalone_server_must_become_a_replica_set(standalone: Mongod) -> None:
    found = changes(standalone.uri, "--facts")
    assert "rs.initiate()" in found["server"]
    assert "issue" in found["facts"]


def test_entries_that_never_expire_are_found(
    mongod: Mongod, admin: RawClient, database_name: str
) -> None:
    uri, entries = (
        mongod.uri.replace("/?", f"/{database_name}?"),
        admin[database_name].saferetry_records,
    )
    entries.insert_one({})
    for _ in range(2):  # without the index, and with another one
        assert "createIndex" in changes(uri)["records"]
        entries.create_index("expires")


def test_servers_that_do_not_answer_are_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("saferetry._cli.doctor._PATIENCE", 0.3)
    assert changes("mongodb://127.0.0.1:1", "--kafka", "127.0.0.1:1").keys() == {"server", "kafka"}


@pytest.fixture(scope="module")
def with_login(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mongod]:
    """A server that knows a user who may only read."""
    key = tmp_path_factory.mktemp("login") / "key"
    key.write_text("a" * 64)
    key.chmod(0o600)
    with Mongod(extra_args=["--auth", "--keyFile", str(key)]) as server:
        with pymongo.MongoClient[Any](server.uri) as client:
            client.admin.command("createUser", "root", pwd="root", roles=["root"])
        with pymongo.MongoClient[Any](server.uri, username="root", password="root") as client:
            client.admin.command(
                "createUser", "reader", pwd=PASSWORD, roles=[{"role": "read", "db": "shop"}]
            )
        yield server


def test_a_user_without_rights_gets_the_line_that_grants_them(with_login: Mongod) -> None:
    uri = with_login.uri.replace("//", f"//reader:{QUOTED}@").replace(
        "/?", "/shop?authSource=admin&"
    )
    assert changes(uri)["rights"].endswith(
        'db.getSiblingDB("admin").grantRolesToUser("reader", [{role: "readWrite", db: "shop"}])'
    )


def test_the_probe_tells_a_user_without_privileges_what_it_needs(with_login: Mongod) -> None:
    uri = with_login.uri.replace("//", f"//reader:{QUOTED}@").replace(
        "/?", "/shop?authSource=admin&"
    )
    assert "readWrite on shop" in changes(uri, "--facts")["facts"]


@pytest.mark.parametrize("login", [f"reader:{PASSWORD}", "reader:wrong", f"reader:{QUOTED}"])
def test_a_login_that_is_refused_shows_no_password(with_login: Mongod, login: str) -> None:
    assert "server" in changes(with_login.uri.replace("//", f"//{login}@").replace("/?", "/shop?"))


def test_an_error_is_told_without_its_traceback(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sys.argv", ["saferetry", "doctor", "mongodb://127.0.0.1"])
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "soon")
    with pytest.raises(SystemExit, match="saferetry: .*SAFERETRY_RETRY_MS"):
        main()


def replay(
    shop: Shop, mongod: Mongod, *options: str, command: str = "", answer: str = ""
) -> Result:
    """Run the command for a shop's topic, or one that an error has named."""
    names = command.split()[1:] or ["replay", shop.name, shop.name]
    uri = mongod.uri.replace("/?", f"/{shop.db.name}?")
    return run(*names, "--uri", uri, "--kafka", shop.kafka.address, *options, answer=answer)


@pytest.mark.parametrize(("start", "first"), [("earliest", 0), ("2", 2)])
def test_a_consumer_does_again_what_was_asked_for(
    shop: Shop, mongod: Mongod, start: str, first: int
) -> None:
    shop.produce(range(5))
    app = shop.app()
    shop.adding(app)
    shop.consume(app)
    done = replay(shop, mongod, "--from", start, answer="y\n")
    assert f"About {5 - first} messages will be done again, and 0 passed over" in done.output
    shop.consume(app)
    assert shop.effects == [*"01234", *"01234"[first:]]


@pytest.mark.parametrize(
    "by_others", [0, 5]
)  # messages that the group has done before the app took it over
def test_a_running_consumer_goes_back_too(shop: Shop, mongod: Mongod, by_others: int) -> None:
    shop.produce(range(5))
    if by_others:
        say(shop, by_others, TOOL)
    app = shop.app()
    shop.adding(app)
    with shop.running(app):
        eventually(lambda: app.health() and len(shop.effects) == 5 - by_others)
        assert "About 2 messages" in replay(shop, mongod, "--from", "3", "--yes").output
        shop.produce([5])
        eventually(lambda: len(shop.effects) == 8 - by_others)
    assert shop.effects == [*"01234"[by_others:], *"345"]


def test_an_app_that_takes_over_a_group_can_go_back_before_its_first_start(
    faithful: Shop, mongod: Mongod
) -> None:
    say(faithful, 6, TOOL)
    assert (
        "About 4 messages"
        in replay(faithful, mongod, "--from", "2", "--partition", "0", "--yes").output
    )
    app = faithful.app()
    faithful.adding(app)
    faithful.consume(app)
    assert faithful.effects == [*"23456789"]


def test_messages_can_be_passed_over_in_one_partition(faithful: Shop, mongod: Mongod) -> None:
    app = faithful.app()
    faithful.adding(app)
    faithful.consume(app)
    faithful.produce("abc")
    assert (
        "and 2 passed over"
        in replay(faithful, mongod, "--from", "12", "--partition", "0", "--yes").output
    )
    faithful.consume(app)
    assert faithful.effects == [*"0123456789", "c"]


@pytest.mark.parametrize(
    "options",
    [
        (),
        ("--from", "0"),
        ("--from", "first"),
        ("--from", "0", "--partition", "1", "--yes"),
        ("--from", "3", "--yes"),
    ],
)
def test_nothing_is_changed_without_an_offset_and_an_answer(
    shop: Shop, mongod: Mongod, options: tuple[str, ...]
) -> None:
    shop.produce(range(2))
    app = shop.app()
    shop.adding(app)
    shop.consume(app)
    done = replay(shop, mongod, *options, answer="n\n")
    assert "--partition" in options or "next 2, committed 2, earliest 0" in done.output
    assert shop.progress == {0: 2}


@pytest.mark.parametrize(
    ("command", "message"),
    [
        ("saferetry replay biling {}", "has never read"),
        ("saferetry replay {} ordres", "'ordres'"),
        ("", "has no partition 9"),
    ],
)
def test_a_mistyped_name_is_told(shop: Shop, mongod: Mongod, command: str, message: str) -> None:
    shop.produce(range(2))
    app = shop.app()
    shop.adding(app)
    shop.consume(app)
    options = ("--from", "earliest", "--yes", *(() if command else ("--partition", "9")))
    assert message in str(
        replay(shop, mongod, *options, command=command.format(shop.name)).exception
    )
    assert len(shop.db.saferetry_progress.distinct("_id.app")) == 1


def test_a_dead_letter_that_was_not_sent_yet_is_no_place_to_begin(
    shop: Shop, mongod: Mongod
) -> None:
    shop.produce(range(5))
    app = shop.app()
    shop.adding(app, dead_letters=shop.dead)
    shop.consume(app)
    progress = shop.db.get_collection("saferetry_progress", write_concern=WriteConcern("majority"))
    progress.update_one({}, {"$set": {"dead": 3}})
    replay(shop, mongod, "--from", "1", "--yes")
    shop.consume(app)
    assert shop.effects == [*"01234", *"1234"]


def test_a_consumer_whose_database_has_lost_its_progress_goes_on_by_the_command_that_its_error_names(
    faithful: Shop, mongod: Mongod
) -> None:
    say(faithful, 6, OURS)
    app = faithful.app()
    faithful.adding(app)
    with pytest.raises(SafeRetryError) as caught:
        faithful.run(app)
    (command,) = re.findall("`(saferetry replay .*?)`", str(caught.value))
    assert replay(faithful, mongod, "--from", "committed", "--yes", command=command).exit_code == 0
    faithful.consume(app)
    assert faithful.effects == [*"6789"]
