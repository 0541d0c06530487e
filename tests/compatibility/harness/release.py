"""A frozen release: its programs and its recorded data."""

from dataclasses import dataclass
from importlib import import_module
from pathlib import Path

import pytest

from tests import compatibility
from tests.compatibility import fixtures, metrics_0_3, processes
from tests.compatibility.harness import restore
from tests.compatibility.upgrade.releases import COMMITS, LAST

_FOLDER = Path(compatibility.__file__).parent


@dataclass(frozen=True)
class Release:
    version: str

    def __str__(self):
        return self.version

    def name_of(self, kind):
        """Return the name of this release's own file of a kind, such as "stored_0_5"."""
        return f"{kind}_{self.version.replace('.', '_')}"

    def programs(self, kind):
        """Return the files of a kind that this release and earlier ones have, the oldest first."""
        versions = list(COMMITS)[: list(COMMITS).index(self.version) + 1]
        paths = [_FOLDER / f"{Release(version).name_of(kind)}.py" for version in versions]
        return [path for path in paths if path.exists()]

    @property
    def stages(self):
        """The modules that say what this release does when it is recorded, the oldest first."""
        paths = self.programs("stages")
        modules = [import_module(f"{compatibility.__name__}.{path.stem}") for path in paths]
        return modules[1:] or modules  # 0.4 began afresh, with other topics than those of 0.3

    def hooks(self, name):
        """Return what those modules define under a name."""
        return [getattr(module, name) for module in self.stages if hasattr(module, name)]

    @property
    def calls(self):
        """The calls of idempotent handlers whose results are recorded, by name."""
        return {name: call for calls in self.hooks("CALLS") for name, call in calls.items()}

    def create_topics(self, broker):
        """Create the topics, with the messages that the stage `begin` consumes."""
        for create in self.hooks("create_topics"):
            create(broker)

    def connect(self, client):
        """Give all apps a client."""
        for connect in self.hooks("connect"):
            connect(client)

    def run_stage(self, name, *arguments, **variables):
        """Run a function of `stages` in a new process, and return its findings."""
        return processes.call(f"harness.stages:{name}", self.version, *arguments, **variables)

    def measure(self, uri, database, broker, **variables):
        """Run a consumer in a new process, and return its metrics."""
        broker.create_topic(metrics_0_3.TOPIC)
        broker.produce(metrics_0_3.TOPIC, b"order")
        function = f"{self.programs('metrics')[-1].stem}:main"
        return processes.call(function, uri, database, broker.address, **variables)

    def load_api(self):
        """Return the description of the API that the release has recorded."""
        return fixtures.load(self.name_of("api"))

    def load(self):
        """Return the results, reports and documents that the release has recorded."""
        return fixtures.load(self.name_of("stored"))

    def restored(self, admin, broker=None):
        """Provide a database with those documents; see `restore.restored`."""
        return restore.restored(self.load(), admin, broker)


def releases_since(first):
    """Return the releases from this one on that have stored data of their own."""
    releases = [Release(version) for version in list(COMMITS)[list(COMMITS).index(first) :]]
    return [release for release in releases if fixtures.exists(release.name_of("stored"))]


def each_release_since(first, scope="module"):
    """Return a fixture that repeats a module's tests for a release and for all later ones."""

    @pytest.fixture(scope=scope, params=releases_since(first), ids=str)
    def release(request):
        return request.param

    return release


LAST_RELEASE = Release(LAST)

# The tests that concern only one release know it by these names.
restore_0_3 = Release("0.3")
restore_0_4 = Release("0.4")
