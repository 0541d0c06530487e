"""A user's project directory, and the commands that are run in it."""

import json
import os
import re
import signal
import subprocess
import sys
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from textwrap import dedent

import pytest

from saferetry import MongoClient
from saferetry._tools.cli.main import main
from tests.support import PATIENCE, eventually, random_name

# Nothing listens on this port.
NO_MONGODB = "mongodb://127.0.0.1:1/shop?connect=false"
NO_KAFKA = "127.0.0.1:1"


class Project:
    """The current directory, in an environment without connection settings."""

    def __init__(self, folder, monkeypatch, capsys):
        self.folder = folder
        self._monkeypatch = monkeypatch
        self._capsys = capsys
        self._modules = []

    def module(self, source):
        """Save a module, and return its name."""
        name = random_name("service").replace("-", "_")
        (self.folder / f"{name}.py").write_text(f"from saferetry import *\n{dedent(source)}")
        sys.path_importer_cache.pop(str(self.folder), None)
        self._modules.append(name)
        return name

    def close(self):
        """Forget the modules, and close the clients that would end with a command's process."""
        for name in self._modules:
            app = getattr(sys.modules.pop(name, None), "app", None)
            if isinstance(client := getattr(app, "client", None), MongoClient):
                client.close()

    def main(self, *arguments):
        """Call the entry point in this process, and return its status, output and error output."""
        self._monkeypatch.setattr(sys, "argv", ["saferetry", *arguments])
        with pytest.raises(SystemExit) as ending:
            main()
        out, err = self._capsys.readouterr()
        if isinstance(ending.value.code, str):  # Python prints this
            return 1, out, f"{err}{ending.value.code}\n"
        return ending.value.code, out, err

    @contextmanager
    def worker(self, *arguments, cwd=None, **variables):
        """Start `python -m saferetry` with these arguments and further environment variables."""
        log = self.folder / "worker.log"
        with (
            log.open("wb") as output,
            subprocess.Popen(
                [sys.executable, "-m", "saferetry", *arguments],
                cwd=cwd,
                env={**os.environ, "PYTHONFAULTHANDLER": "1", **variables},
                stdout=output,
                stderr=output,
            ) as process,
        ):
            try:
                yield Worker(process, log)
            finally:
                process.kill()


class Worker:
    """A process of `saferetry run`."""

    def __init__(self, process, log):
        self.process = process
        self._log = log

    @property
    def log(self):
        return self._log.read_text()

    @property
    def entries(self):
        """The lines of a log that must be all JSON."""
        return [json.loads(line) for line in self.log.splitlines()]

    def wait_until(self, condition):
        """Return the condition's first true value. The process must not end before."""
        value = eventually(lambda: condition() or self.process.poll() is not None)
        assert self.process.poll() is None, self.log
        return value

    def port(self):
        """Return the port of the HTTP endpoints, once the log names it."""
        return int(self.wait_until(lambda: re.search(r"http://127.0.0.1:(\d+)", self.log))[1])

    def wait(self):
        try:
            return self.process.wait(PATIENCE)
        except subprocess.TimeoutExpired:
            self.process.send_signal(signal.SIGABRT)  # makes it log the stacks of its threads
            self.process.wait()
            pytest.fail(f"the worker has not ended:\n{self.log}")

    def terminate(self):
        """Send SIGTERM, and return the exit status."""
        self.process.terminate()
        return self.wait()


def get(port, path):
    """Return the status and the body of a local endpoint."""
    with closing(HTTPConnection("127.0.0.1", port, timeout=PATIENCE)) as connection:
        connection.request("GET", path)
        response = connection.getresponse()
        return response.status, response.read().decode()


@pytest.fixture
def project(tmp_path, monkeypatch, capsys):
    for name in list(os.environ):
        if name.startswith(("MONGODB_URI", "SAFERETRY_KAFKA_", "DJANGO_SETTINGS_MODULE")):
            monkeypatch.delenv(name)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", sys.path.copy())
    with closing(Project(tmp_path, monkeypatch, capsys)) as opened:
        yield opened
