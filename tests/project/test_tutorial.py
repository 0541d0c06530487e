"""Follow the tutorial as its reader does, and check the output that it shows.

A `python` block is saved under its title, and a `diff` block changes such a file. A `console` block
belongs to the terminal in its title. `sh` blocks install software or need Docker, and are not run.
"""

import os
import re
import shlex
import signal
import subprocess
import sys
import time
from contextlib import closing
from pathlib import Path

import pytest

from tests.support import eventually
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster
from tests.support.sessions import abort_transactions
from tests.support.tutorial import BLOCK, PAGE

TIME = re.compile(r"\d{4}-\d\d-\d\d[T ]\d\d:\d\d:\d\d(?:\.\d+)?(?:\+00:00)?")
PID_ON_THE_PAGE = "12345"
# These change nothing, so they may be repeated until the worker has caught up.
QUERIES = ("python balance.py", "saferetry dead-letters list", "saferetry dead-letters show")
TIMEOUT = 240  # seconds; a worker may have to wait for the session of a killed one


def comparable(output):
    """Return the lines of an output, without times and trailing spaces."""
    return [line.rstrip() for line in TIME.sub("TIME", output).splitlines()]


class Reader:
    """A folder and two terminals: one for the worker, and one for commands that end."""

    def __init__(self, folder):
        self._folder = folder
        self._log = folder / "terminal-1.log"
        self._worker = None
        self._position = 0  # how far the log has been read
        self._environment = {
            **{
                name: value
                for name, value in os.environ.items()
                if not name.startswith(("SAFERETRY_", "MONGODB_URI", "PAUSE", "FORCE_COLOR"))
            },
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONUNBUFFERED": "1",  # as in a terminal
            "COLUMNS": "80",
        }
        self.exit_statuses = []

    def follow(self, language, title, text):
        match language, title:
            case "python", _:
                (self._folder / title).write_text(text, encoding="utf-8")
            case "diff", _:
                self._change_line(self._folder / title, *text.splitlines())
            case "console", "Terminal 1":
                self._use_first_terminal(text)
            case "console", "Terminal 2":
                for step in re.split(r"^\$ ", text, flags=re.MULTILINE)[1:]:
                    self._check_command(*step.split("\n", 1))
            case _:
                assert language == "sh", f"this block would not be tested:\n{text}"

    def close(self):
        if self._worker:
            self._worker.kill()
            self._worker.wait()
            print(self._log.read_text())  # shown if the test has failed

    def _change_line(self, file, removed, added):
        source = file.read_text(encoding="utf-8")
        old, new = removed.removeprefix("-"), added.removeprefix("+")
        assert source.count(old) == 1
        file.write_text(source.replace(old, new), encoding="utf-8")

    def _use_first_terminal(self, text):
        for line in text.splitlines():
            if line.startswith("$ "):
                self._start_worker(line.removeprefix("$ "))
            elif line == "^C":
                self._worker.send_signal(signal.SIGINT)
                self.exit_statuses.append(self._worker.wait(TIMEOUT))
            elif line != "...":
                self._wait_for_line(self._with_real_pid(line))

    def _start_worker(self, command):
        assert not self._worker or self._worker.poll() is not None, "the terminal is in use"
        self._position = 0
        with self._log.open("wb") as log:
            # `env` sets the command's variables, and becomes the worker without changing its ID.
            self._worker = subprocess.Popen(
                ["env", *shlex.split(command)],
                cwd=self._folder,
                env=self._environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def _wait_for_line(self, line):
        """Read the worker's output up to this line. A slow machine adds warnings in between."""

        def unread():
            return self._log.read_text()[self._position :]

        eventually(lambda: line in unread() or self._worker.poll() is not None, TIMEOUT, 0.1)
        assert line in unread()
        self._position += unread().index(line) + len(line)

    def _check_command(self, command, expected):
        deadline = time.monotonic() + TIMEOUT
        output = self._run(command)
        while command.startswith(QUERIES) and time.monotonic() < deadline:
            if comparable(output) == comparable(expected) or self._worker.poll() is not None:
                break
            time.sleep(0.5)
            output = self._run(command)
        assert comparable(output) == comparable(expected), command
        if command.startswith("kill "):
            self.exit_statuses.append(self._worker.wait(TIMEOUT))

    def _run(self, command):
        if command.startswith("kill "):
            assert command.endswith(f" {PID_ON_THE_PAGE}"), "only the worker may be killed"
            command = self._with_real_pid(command)
        result = subprocess.run(
            ["sh", "-c", command],
            cwd=self._folder,
            env=self._environment,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=TIMEOUT,
            check=False,
        )
        assert result.returncode == 0, f"{command}\n{result.stdout}"
        # librdkafka reports slow connections in lines such as "%4|1738332131.250|FAIL|...".
        return re.sub(r"^%\d\|.*\n", "", result.stdout, flags=re.MULTILINE)

    def _with_real_pid(self, text):
        return text.replace(f"kill -9 {PID_ON_THE_PAGE}", f"kill -9 {self._worker.pid}")


@pytest.fixture
def bank(admin):
    yield admin.bank
    abort_transactions(admin)  # or the drop waits a minute for that of a killed worker
    admin.drop_database("bank")


@pytest.mark.apache_kafka
@pytest.mark.timeout(1200)
def test_the_tutorial_runs_as_shown(tmp_path, mongod, bank):
    with Broker(KraftCluster()) as kafka, closing(Reader(tmp_path)) as reader:
        page = PAGE.replace("localhost:27017", f"127.0.0.1:{mongod.port}")
        page = page.replace("localhost:9092", kafka.address)
        for language, title, text in BLOCK.findall(page):
            if "saferetry run" in text:
                # The controller confirms a topic before the broker knows it.
                eventually(lambda: "deposits.dead" in kafka.admin.list_topics().topics)
            reader.follow(language, title, text)

    assert reader.exit_statuses == [0, -signal.SIGKILL, 0]
    assert bank.accounts.find().to_list() == [{"_id": "alice", "balance": 1123}]
    assert sorted(entry["amount"] for entry in bank.ledger.find()) == [3, 20, 100, 1000]
