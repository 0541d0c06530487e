"""`seek --forget-keys` is killed after each of its writes, and workers are started in between.

They are of this release and of the last one. The replica set has three members and logins, and in
the sharded cluster the records and the offsets are sharded by hash.
"""

import json
import os
import shlex
import signal
import subprocess
import sys
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.compatibility.upgrade import releases
from tests.suites.chaos.topologies import TOPOLOGIES
from tests.support import PATIENCE, eventually, random_name
from tests.support.process import Process

pytestmark = [pytest.mark.history, pytest.mark.server, pytest.mark.slow, pytest.mark.timeout(900)]

ROOT = Path(__file__).parents[3]
REFERENCE = "stock:app"
PARTITIONS = 2
START = 20  # of the window, in each partition
# MongoDB would keep a killed transaction's locks for longer.
MAX_BLOCKED = 50  # seconds

SERVICE = """
import os

from pydantic import BaseModel

from saferetry import App

app = App(os.environ["NAME"])


class Movement(BaseModel):
    id: str


@app.topic(app.name, key="movement.id", same=(), max_batch_size=10)
def count(movement: Movement):
    units = {"$inc": {"units": int(os.environ["UNITS"])}}
    app.client.get_database().stock.update_one({"_id": movement.id}, units, upsert=True)
"""


class Stock:
    """A service that counts each event as one unit, unless its release is bad."""

    def __init__(self, kafka, uri, database, folder):
        self.name = database.name
        self.database = database
        self.events = set()
        self._kafka = kafka
        self._folder = folder
        self._produced = Counter()
        self._variables = {
            "NAME": self.name,
            "MONGODB_URI": uri.replace("/?", f"/{self.name}?"),
            "SAFERETRY_KAFKA_BOOTSTRAP_SERVERS": kafka.address,
            "SAFERETRY_KAFKA_SESSION_TIMEOUT_MS": "6000",
            "SAFERETRY_KAFKA_FETCH_WAIT_MAX_MS": "20",
        }
        (folder / "stock.py").write_text(SERVICE)
        database.create_collection("stock")
        kafka.create_topic(self.name, PARTITIONS)

    def send(self, numbers):
        """Give each partition new events, and copies of recent and of old ones from both."""
        for number in numbers:
            for partition in range(PARTITIONS):
                match number % 5:
                    case 1:
                        event = f"{partition}-{number - 1}"
                    case 3:
                        event = f"{1 - partition}-{max(0, number - 13)}"
                    case 4:
                        event = f"{1 - partition}-{number + 1}"  # overtakes its original
                    case _:
                        event = f"{partition}-{number}"
                value = json.dumps({"id": event}).encode()
                self._kafka.produce(self.name, value, partition=partition)
                self._produced[partition] += 1
                self.events.add(event)

    def command(self, *words, killed_after=None):
        program = ["saferetry"]
        if killed_after is not None:
            program = ["tests.suites.chaos.killed_command", killed_after]
        return subprocess.run(
            [sys.executable, "-m", *program, *words],
            cwd=self._folder,
            env={**os.environ, **self._variables, "PYTHONPATH": str(ROOT)},
            capture_output=True,
            text=True,
            check=False,
            timeout=MAX_BLOCKED,
        )

    @contextmanager
    def worker(self, source, units=1):
        variables = {"UNITS": str(units), "PYTHONPATH": f"{source}{os.pathsep}{self._folder}"}
        command = [sys.executable, "-P", "-m", "saferetry", "run", REFERENCE]
        log = self._folder / f"{random_name('worker')}.log"
        process = Process(command, log, self._variables | variables)
        process.start()
        try:
            yield process
        finally:
            process.kill()

    def work_off(self, source, units=1):
        with self.worker(source, units) as worker:
            eventually(
                lambda: worker.check_running() or self.offsets == self._produced, MAX_BLOCKED
            )
            worker.terminate(PATIENCE)

    def assert_refuses(self, source):
        before = self.units, self.offsets
        with self.worker(source) as worker:
            eventually(lambda: worker.exit_status is not None, MAX_BLOCKED)
        assert worker.exit_status == 1
        assert "`saferetry seek" in worker.log_tail()
        assert (self.units, self.offsets) == before

    def undo(self, seek):
        """Take back all units of the events that the dry run lists."""
        listed = self.command(*seek, "--dry-run", "--json")
        assert listed.returncode == 0, listed.stderr
        keys = [json.loads(line)["key"] for line in listed.stdout.splitlines()]
        self.database.stock.delete_many({"_id": {"$in": keys}})

    def finishing_command(self):
        (problem,) = json.loads(self.command("status", REFERENCE, "--json").stdout)["problems"]
        return shlex.split(problem["remedies"][0]["command"])[1:]

    @property
    def units(self):
        return {each["_id"]: each["units"] for each in self.database.stock.find()}

    @property
    def offsets(self):
        stored = self.database.saferetry_progress.find({"next": {"$gt": 0}})
        return Counter({each["_id"]["partition"]: each["next"] for each in stored})


@pytest.fixture(params=TOPOLOGIES)
def stock(request, kafka, tmp_path):
    with TOPOLOGIES[request.param]() as (uri, client, prepare):
        name = random_name("stock")
        prepare(name)
        yield Stock(kafka, uri, client[name], tmp_path)


def test_every_event_counts_once(stock, tmp_path_factory):
    last = releases.extract(releases.LAST, tmp_path_factory.mktemp("release"))
    sources = [releases.CURRENT, last]
    seek = ("seek", REFERENCE, stock.name, "--from", str(START), "--forget-keys")

    def kill(words, after):
        result = stock.command(*words, "--yes", killed_after=after)
        assert result.returncode == -signal.SIGKILL, result.stdout + result.stderr

    stock.send(range(START))
    stock.work_off(last)
    stock.send(range(START, 40))
    stock.work_off(last, units=10)
    assert set(stock.units.values()) == {1, 10}

    # Before the first commit, nothing has changed. Workers go on, past the transaction's locks.
    for number, source in enumerate(sources):
        stock.undo(seek)
        kill(seek, after="update")
        stock.send(range(40 + 5 * number, 45 + 5 * number))
        stock.work_off(source)
    stock.undo(seek)

    kill(seek, after="commitTransaction")
    stock.send(range(50, 60))
    finish = stock.finishing_command()
    page = ["update", "delete", "commitTransaction"]
    for number, step in enumerate([*PARTITIONS * page, "update", "commitTransaction"]):
        for source in sources:
            stock.assert_refuses(source)
        kill(seek if number % 2 else finish, after=step)

    stock.work_off(last)
    assert "no repair" in stock.command(*finish, "--yes").stderr
    stock.send(range(60, 70))
    stock.work_off(releases.CURRENT)
    assert stock.units == dict.fromkeys(stock.events, 1)
