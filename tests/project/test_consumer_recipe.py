"""The manual's whole consumer, as it is printed: its commands, their output and its own tests."""

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType

import pytest
from prometheus_client import REGISTRY

from saferetry._tools.lab.ports import reserve_port
from saferetry.errors import ParkCall, PostponeCall
from saferetry.testing import drain, feed
from tests.support import PATIENCE, eventually, tutorial
from tests.support.broker import Broker
from tests.support.manual import BLOCK, ROOT
from tests.support.process import Process
from tests.support.topic_reader import read_to_end
from tests.tools.rerun_plugin.running import run_pytest
from tests.worker.outbox.partner import GONE, busy, serving

PAGE = (ROOT / "docs/consumer.md").read_text(encoding="utf-8")
BLOCKS = {title: text for _, title, text in BLOCK.findall(PAGE)}
TUTORIAL = {title: text for _, title, text in tutorial.BLOCK.findall(tutorial.PAGE)}
VARIABLES = dict(re.findall(r"^export (\w+)='?(.+?)'?$", BLOCKS["Each terminal"], re.MULTILINE))
ANN = {"id": "d-1", "account": "ann", "cents": 500}
BOB = {"id": "d-2", "account": "bob", "cents": 700}


class Terminals:
    """The reader's folder and terminals, with the test's addresses in place of the printed ones."""

    def __init__(self, folder, addresses, running):
        self._folder = folder
        self._addresses = addresses
        self._running = running

    def localize(self, text):
        printed = "|".join(map(re.escape, self._addresses))
        return re.sub(printed, lambda match: self._addresses[match[0]], text)

    def save(self, name, text):
        (self._folder / name).write_text(self.localize(text), encoding="utf-8")

    def start(self, command):
        """Start a command, with its output in `PROGRAM.log`."""
        program, *arguments = shlex.split(self.localize(command))
        path = Path(sys.executable).with_name(program)
        process = Process([str(path), *arguments], self._folder / f"{program}.log")
        process.start()
        self._running.callback(process.kill)
        return process

    def run(self, commands):
        shell = ["sh", "-ec", self.localize(commands)]
        return subprocess.check_output(shell, stderr=subprocess.STDOUT, text=True)

    def check(self, console):
        """Run a block's commands, and compare their output. `...` stands for any lines."""
        for step in re.split(r"^\$ ", console, flags=re.MULTILINE)[1:]:
            command, shown = step.split("\n", 1)
            pattern = re.escape(shown).replace(re.escape("...\n"), ".*")
            output = self.run(command)
            assert re.fullmatch(pattern, output, re.DOTALL), output


@pytest.fixture
def kafka():
    with Broker(dedicated=True) as broker:
        yield broker


@pytest.fixture
def partner_port():
    return reserve_port()


@pytest.fixture
def terminals(tmp_path, mongod, database_name, kafka, partner_port, monkeypatch):
    addresses = {
        "localhost:27017/bank": f"127.0.0.1:{mongod.port}/{database_name}",
        "localhost:9092": kafka.address,
        "localhost": "127.0.0.1",
        "8000": str(partner_port),
        "8080": str(reserve_port()),
    }
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ExitStack() as running:
        terminals = Terminals(tmp_path, addresses, running)
        for name, value in VARIABLES.items():
            monkeypatch.setenv(name, terminals.localize(value))
        yield terminals


@pytest.mark.slow
@pytest.mark.kafka
@pytest.mark.apache_kafka
@pytest.mark.skipif(not shutil.which("curl"), reason="the page's commands use curl")
def test_the_commands_have_the_described_effects(
    terminals, tmp_path, kafka, partner_port, admin, database_name
):
    stored = admin[database_name]
    (topic,) = re.findall(r'add `(".+?")` to the names', PAGE)
    topics = TUTORIAL["create_topics.py"].replace('"deposits.dead"', f'"deposits.dead", {topic}')
    terminals.save("create_topics.py", topics)
    terminals.save("send.py", TUTORIAL["send.py"])
    for name in ("deposits.py", "partner.py"):
        terminals.save(name, BLOCKS[name])

    def partners_answers():
        return re.findall(r'" (\d{3}) ', (tmp_path / "python.log").read_text())

    terminals.run("python create_topics.py")
    terminals.start("python partner.py").wait_for_port(partner_port, PATIENCE)
    worker = terminals.start(BLOCKS["Worker"])
    terminals.run(BLOCKS["Messages"])
    eventually(lambda: partners_answers() == ["429", "204"])
    eventually(lambda: "1 waiting" in terminals.run("saferetry dead-letters list deposits:app"))
    terminals.check(BLOCKS["Results"])
    eventually(lambda: stored.saferetry_outbox.count_documents({}) == 0)
    terminals.check(BLOCKS["Results"].partition("$ echo")[0])  # the counter misses the redrive
    worker.terminate(PATIENCE)

    assert partners_answers() == ["429", "204"] * 2
    assert [json.loads(each.value()) for each in read_to_end(kafka, json.loads(topic))] == [
        ANN,
        BOB,
    ]
    assert list(stored.ledger.find({}, {"_id": False})) == [ANN, BOB]
    assert "account_1" in stored.ledger.index_information()
    assert worker.exit_status == 0


@pytest.mark.slow
@pytest.mark.server
@pytest.mark.parametrize("command", ["pytest", BLOCKS["Tests"]], ids=["plain", "rerun"])
def test_the_pages_own_tests_pass(tmp_path, command):
    for name in ("deposits.py", "test_deposits.py"):
        (tmp_path / name).write_text(BLOCKS[name], encoding="utf-8")
    run = run_pytest(tmp_path, "-p", "requests_mock.contrib._pytest_plugin", *command.split()[1:])
    assert (len(run.passed), run.failures) == (3, {})
    assert "To review" not in run.summary


@pytest.fixture
def deposits(mongod, database_name, monkeypatch):
    """The service as a module, with the client of its factory."""
    address = f"127.0.0.1:{mongod.port}/{database_name}"
    uri = VARIABLES["MONGODB_URI"].replace("localhost:27017/bank", address)
    monkeypatch.setenv("MONGODB_URI", uri)
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    module = ModuleType("deposits")
    monkeypatch.setitem(sys.modules, "deposits", module)
    exec(BLOCKS["deposits.py"], vars(module))
    with module.create_app().client:
        yield module
    REGISTRY.unregister(module.booked_cents)


def test_a_rejected_write_and_a_duplicate_reach_no_effect(deposits, admin, database_name):
    stored = admin[database_name]
    stored.accounts.insert_one({"_id": "bob", "cents": "closed"})  # which `$inc` rejects
    (letter,) = feed(deposits.app, "deposits", ANN, BOB, ANN)
    assert json.loads(letter.message.value()) == BOB
    assert stored.accounts.find_one("ann")["cents"] == 500
    assert REGISTRY.get_sample_value("booked_cents_total") == 500
    backlog = deposits.app.backlog()
    assert (backlog["messages"], backlog["calls"]) == (1, 1)


@pytest.mark.parametrize(
    ("answer", "error", "parked"), [(GONE, ParkCall, 1), (busy("3600"), PostponeCall, 0)]
)
def test_the_webhook_obeys_its_receiver(deposits, monkeypatch, answer, error, parked):
    with serving(lambda _name: answer) as partner:
        monkeypatch.setenv("WEBHOOK_URL", f"http://127.0.0.1:{partner.port}/deposits")
        feed(deposits.app, "deposits", ANN)
        with pytest.raises(error):
            drain(deposits.app)
    assert (deposits.app.backlog()["parked"], partner.requests.total()) == (parked, 1)
