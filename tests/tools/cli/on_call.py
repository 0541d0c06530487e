"""An operator who knows nothing but the runbook and its recovery page."""

import io
import re
import shlex
import sys
from pathlib import Path

RUNBOOK = "\n".join(
    (Path(__file__).parents[3] / page).read_text(encoding="utf-8")
    for page in ("docs/runbook.md", "docs/recovery.md")
)


class OnCall:
    """Copies commands from the runbook, and changes only names and addresses.

    Attributes:
        names: What to write in place of the runbook's words.
    """

    def __init__(self, project, monkeypatch, module, shop, mongod):
        self._project = project
        self._monkeypatch = monkeypatch
        self._shop = shop
        self.names = {"orders.service": module, "orders": shop.name}
        assert set(re.findall(r"(?m)^export (\w+)=", RUNBOOK)) == {
            "MONGODB_URI",
            "SAFERETRY_KAFKA_BOOTSTRAP_SERVERS",
        }
        self.use(mongod)
        monkeypatch.setenv("SAFERETRY_KAFKA_BOOTSTRAP_SERVERS", shop.kafka.address)
        # The group must soon give up a killed member.
        monkeypatch.setenv("SAFERETRY_KAFKA_SESSION_TIMEOUT_MS", "2000")
        monkeypatch.setenv("SAFERETRY_KAFKA_HEARTBEAT_INTERVAL_MS", "300")
        monkeypatch.setenv("SAFERETRY_KAFKA_FETCH_WAIT_MAX_MS", "20")

    def use(self, mongod):
        """Point `MONGODB_URI` at a server."""
        path = f"/{self._shop.db.name}?appName={self._shop.name}&"
        self._monkeypatch.setenv("MONGODB_URI", mongod.uri.replace("/?", path))

    def copy(self, heading, *words, program="saferetry", without=()):
        """Return the arguments of the first command under a heading that has all these words.

        It must have none of the words in `without`.
        """
        section = re.search(rf"(?ms)^##+ {re.escape(heading)}$(.*?)(?=^##|\Z)", RUNBOOK)[1]
        names = "|".join(map(re.escape, sorted(self.names, key=len, reverse=True)))
        for line in re.findall(rf"(?m)^ *{program} (.+)$", section):
            found = set(shlex.split(line))
            if set(words) <= found and found.isdisjoint(without):
                return shlex.split(re.sub(names, lambda match: self.names[match[0]], line))
        raise AssertionError(f"the runbook has no command with {words} under {heading}")

    def run(self, heading, *words, status=0, without=()):
        """Run a command, confirm it if it asks, and return its output in single spaces."""
        self._monkeypatch.setattr(sys, "stdin", io.StringIO("y\n"))
        code, out, err = self._project.main(*self.copy(heading, *words, without=without))
        assert code == status, out + err
        return " ".join((out + err).split())

    def worker(self, heading):
        """Start the worker that a section shows."""
        return self._project.worker(*self.copy(heading, "run"))

    def deploy(self, release):
        """Start a worker, and give the operator's own terminal the same code."""
        self._monkeypatch.setenv("RELEASE", release)
        return self.worker("SaferetryWorkerDown")
