"""The manual's endpoint, as it is printed: its commands, its answers and its own tests."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType
from unittest.mock import Mock

import pytest
from fastapi.testclient import TestClient

from saferetry._tools.lab.ports import reserve_port
from saferetry.testing import drain, lose_reply
from tests.support import PATIENCE, eventually
from tests.support.broker import Broker
from tests.support.manual import BLOCK, ROOT
from tests.support.process import Process
from tests.support.topic_reader import read_to_end
from tests.tools.rerun_plugin.running import run_pytest

pytestmark = pytest.mark.extended

PAGE = (ROOT / "docs/endpoint.md").read_text(encoding="utf-8")
BLOCKS = {title: text for _, title, text in BLOCK.findall(PAGE)}
CONFIRMATION = "    confirm(user, booking.seat)\n"
CHARGE = '    db.accounts.update_one({"_id": user}, {"$inc": {"cents": 500}}, upsert=True)\n'

needs_curl = pytest.mark.skipif(not shutil.which("curl"), reason="the page's requests use curl")


@pytest.fixture
def folder(tmp_path):
    for name in ("seats.py", "test_seats.py"):
        (tmp_path / name).write_text(BLOCKS[name], encoding="utf-8")
    return tmp_path


@pytest.fixture
def uri(mongod, database_name, monkeypatch):
    (printed,) = re.findall(r"^export MONGODB_URI='(.+)'$", PAGE, re.MULTILINE)
    address = f"127.0.0.1:{mongod.port}/{database_name}"
    monkeypatch.setenv("MONGODB_URI", printed.replace("localhost:27017/seats", address))


@pytest.fixture
def start(folder, monkeypatch):
    """Return a function that starts a command in the folder, with its output in `PROGRAM.log`."""
    monkeypatch.chdir(folder)

    def start_command(command):
        program, *arguments = shlex.split(command)
        path = Path(sys.executable).with_name(program)
        process = Process([str(path), *arguments], folder / f"{program}.log")
        process.start()
        running.callback(process.kill)
        return process

    with ExitStack() as running:
        yield start_command


def send_requests(start):
    """Start the web server, and check that the page's requests get the answers that it shows."""
    port = reserve_port()
    start(BLOCKS["Web server"].replace("8000", str(port))).wait_for_port(port, PATIENCE)
    lines = BLOCKS["Requests"].replace("localhost:8000", f"127.0.0.1:{port}").splitlines()
    script = "\n".join(line.removeprefix("$ ") for line in lines if line.startswith("$ "))
    environment = os.environ | {"no_proxy": "127.0.0.1"}
    output = subprocess.check_output(["sh", "-c", script], env=environment, text=True)
    assert output.splitlines() == [line for line in lines if not line.startswith("$ ")]


@needs_curl
@pytest.mark.usefixtures("uri")
def test_the_requests_get_the_printed_answers(start, admin, database_name):
    send_requests(start)
    assert list(admin[database_name].seats.find()) == [{"_id": "A7", "user": "ann@example.com"}]


@needs_curl
@pytest.mark.kafka
@pytest.mark.apache_kafka
@pytest.mark.usefixtures("uri")
def test_the_worker_sends_one_event_and_one_email(start, folder, admin, database_name):
    with Broker(dedicated=True) as kafka:
        kafka.create_topic("bookings")
        worker = start(BLOCKS["Worker"].replace("localhost:9092", kafka.address))
        send_requests(start)
        eventually(lambda: admin[database_name].saferetry_outbox.count_documents({}) == 0)
        worker.terminate(PATIENCE)
        events = [json.loads(event.value()) for event in read_to_end(kafka, "bookings")]

    assert events == [{"seat": "A7", "user": "ann@example.com"}]
    (email,) = re.findall(r"The worker prints `(.+?)`", PAGE)
    assert re.findall(r"^To .+", (folder / "saferetry.log").read_text(), re.MULTILINE) == [email]
    assert worker.exit_status == 0


@pytest.mark.server
@pytest.mark.parametrize("command", ["pytest", BLOCKS["Tests"]], ids=["plain", "rerun"])
def test_the_pages_own_tests_pass(folder, command):
    run = run_pytest(folder, *command.split()[1:])
    assert (len(run.passed), run.failures) == (2, {})
    assert "To review" not in run.summary


@pytest.fixture
def seats(uri, monkeypatch):
    """The service with one more line, which charges the user. `web` is its test client."""
    module = ModuleType("seats")
    monkeypatch.setitem(sys.modules, "seats", module)
    exec(BLOCKS["seats.py"].replace(CONFIRMATION, CONFIRMATION + CHARGE), vars(module))
    module.send_email = Mock()
    with TestClient(module.api) as module.web:
        yield module


def book(seats, user, key, seat="A7"):
    headers = {"User": user} if key is None else {"User": user, "Idempotency-Key": key}
    return seats.web.post("/bookings", json={"seat": seat}, headers=headers).status_code


def effects_of(seats):
    """Return the charges, and the numbers of events and emails."""
    charges = [each["cents"] for each in seats.app.client.get_default_database().accounts.find()]
    return charges, len(drain(seats.app)), seats.send_email.call_count


def test_an_added_write_takes_effect_once_despite_a_lost_reply_and_a_repeat(seats):
    with lose_reply(seats.app.client):
        assert book(seats, "ann", "1") == 201
    assert [book(seats, "ann", "1"), book(seats, "bob", "1")] == [201, 409]
    assert effects_of(seats) == ([500], 1, 1)


def test_concurrent_requests_book_a_seat_once_and_agree_for_each_user(seats):
    users = ["ann", "bob"] * 3
    with ThreadPoolExecutor(len(users)) as pool:
        answers = list(pool.map(lambda user: book(seats, user, "1"), users))
    assert answers in ([201, 409] * 3, [409, 201] * 3)
    assert effects_of(seats) == ([500], 1, 1)


def test_an_empty_or_missing_key_is_refused(seats):
    assert [book(seats, "ann", ""), book(seats, "ann", None)] == [422, 422]
    assert effects_of(seats) == ([], 0, 0)


def test_a_user_cannot_spell_another_users_key(seats):
    assert [book(seats, "ann", "a/b"), book(seats, "ann/a", "b", seat="B2")] == [201, 201]


def test_on_failure_remembers_a_refusal_but_not_a_bug(seats):
    accounts = seats.app.client.get_default_database().accounts
    errors = [KeyError("a bug"), PermissionError("the seat is taken")]

    def refuse(failure):
        if isinstance(failure.exception, PermissionError):
            return seats.Outcome(booked=False)
        raise failure.exception

    @seats.app.once(key="key", on_failure=refuse)
    def charge(key) -> seats.Outcome:
        accounts.insert_one({"_id": key})
        raise errors.pop(0)

    with pytest.raises(KeyError):
        charge("1")
    assert [charge("1").booked, charge("1").booked] == [False, False]
    assert accounts.count_documents({}) == 0
