"""Runs the corpus and the whole programs on one version of the library."""

import json
import secrets
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from multiprocessing.managers import BaseManager
from pathlib import Path

from tests.compatibility.upgrade import releases
from tests.support import Proxy

ROOT = Path(__file__).parents[3]
# The slowest come first.
SECTIONS = ("relay", "calls", "topics", "decoding", "values", "client", "consumer", "programs")
PROCESSES = 6  # two of them run the relays, which mostly wait
# The cases of these sections wait for one commit after another, so several processes share them.
PARTS = {"calls": 3}


class RemoteProxy(Proxy):
    """Offers as methods what another process cannot read as attributes."""

    def follow(self, script):
        """Set up a fault without requiring the running test to meet it.

        All sections run at once, so that test may be waiting for another section, and can end
        before this fault fires. The corpus checks `faults_injected` for each case instead.
        """
        self._configure(script)

    def listens_on(self):
        return self.port

    def faults_injected(self):
        return self.hits


@contextmanager
def environment_for(mongod_port, kafka_address):
    """Yield the variables with which the corpus finds the servers, and serve it proxies."""

    class Proxies(BaseManager):
        pass

    def serve():
        with suppress(SystemExit):  # which is how it returns
            server.serve_forever()

    with ExitStack() as proxies:
        Proxies.register("start", lambda: proxies.enter_context(RemoteProxy(mongod_port)))
        key = secrets.token_hex()
        server = Proxies(("127.0.0.1", 0), key.encode()).get_server()
        threading.Thread(target=serve, daemon=True).start()
        yield {
            "COMPARISON_MONGOD_PORT": str(mongod_port),
            "COMPARISON_KAFKA": kafka_address,
            "COMPARISON_PROXIES_PORT": str(server.address[1]),
            "COMPARISON_PROXIES_KEY": key,
        }


def observe(section, source, environment):
    """Return the observations of a section's cases by name, with the saferetry in `source`."""
    module = f"{__package__}.corpus"
    parts = PARTS.get(section, 1)

    def observe_part(number):
        variables = {**environment, "COMPARISON_PART": f"{number}/{parts}"}
        return json.loads(
            releases.python("-m", module, section, source=source, cwd=ROOT, **variables)
        )

    with ThreadPoolExecutor(parts) as pool:
        observed = list(pool.map(observe_part, range(parts)))
    return {name: seen for part in observed for name, seen in part.items()}
