"""The compose files of docs/replica-set.md, run without Docker.

`make long-suites STEPS=compose` provides mongosh.

A script stands in for the image's entry point, and a proxy on another port for the name by which
another container reaches the server.
"""

from __future__ import annotations

import os
import re
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pymongo
import pytest
import yaml
from pymongo.errors import OperationFailure

from saferetry import App, MongoClient
from saferetry._tools.lab.binaries import find_mongod, library_environment
from saferetry._tools.lab.ports import reserve_port
from saferetry.errors import ConfigurationError
from tests.support import PATIENCE, Proxy, eventually
from tests.support.manual import BLOCK, ROOT

pytestmark = pytest.mark.server

PAGE = (ROOT / "docs/replica-set.md").read_text(encoding="utf-8")
WITHOUT_LOGIN, WITH_LOGIN = (text for kind, _, text in BLOCK.findall(PAGE) if kind == "yaml")
URIS = dict(re.findall(r"^\| (.+) \| `(mongodb://.+)` \|$", PAGE, re.MULTILINE))

# Like the image's, it turns on access control if a root user is named.
ENTRY_POINT = """#!/bin/sh
shift
exec env {libraries} {mongod} "$@" ${{MONGO_INITDB_ROOT_USERNAME:+--auth}} --dbpath {data} \\
    --bind_ip 127.0.0.1 --port {port} --nounixsocket --wiredTigerCacheSizeGB 0.25
"""
SHELL = '#!/bin/sh\nexec {mongosh} --port {port} "$@"\n'
OFFLINE_SHELL = 'mongosh:\n  forceDisableTelemetry: true\n  updateURL: ""\n'


class Container:
    """Runs the service of a compose file on loopback, with its volumes in a folder."""

    def __init__(self, compose_file: str, folder: Path) -> None:
        self.port = reserve_port()
        text = compose_file.replace("27017", str(self.port)).replace("/data/", f"{folder}/")
        self.service = yaml.safe_load(text)["services"]["mongo"]
        self._folder = folder
        for name in ("bin", "configdb", "db"):
            (folder / name).mkdir()
        mongod, mongosh = find_mongod(), shutil.which("mongosh")
        assert mongosh, "mongosh is not on the PATH: run `make long-suites STEPS=compose`"
        libraries = library_environment(mongod)["LD_LIBRARY_PATH"]
        values = {
            "libraries": shlex.quote(f"LD_LIBRARY_PATH={libraries}"),
            "mongod": shlex.quote(str(mongod)),
            "mongosh": shlex.quote(mongosh),
            "data": shlex.quote(str(folder / "db")),
            "port": self.port,
        }
        for name, script in (("docker-entrypoint.sh", ENTRY_POINT), ("mongosh", SHELL)):
            (folder / "bin" / name).write_text(script.format(**values))
            (folder / "bin" / name).chmod(0o755)
        (folder / "mongosh.conf").write_text(OFFLINE_SHELL)
        self._environment = {
            **os.environ,
            **self.service.get("environment", {}),
            "PATH": f"{folder / 'bin'}:{os.environ['PATH']}",
            "HOME": str(folder),
            "MONGOSH_GLOBAL_CONFIG_FILE_FOR_TESTING": str(folder / "mongosh.conf"),
        }

    @contextmanager
    def running(self, command: list[str]) -> Iterator[None]:
        if command[0] == "mongod":
            command = ["docker-entrypoint.sh", *command]
        with (
            (self._folder / "log").open("a") as log,
            subprocess.Popen(command, env=self._environment, stdout=log, stderr=log) as server,
        ):
            try:
                eventually(lambda: server.poll() is not None or self._answers())
                assert server.poll() is None, (self._folder / "log").read_text()[-2000:]
                yield
            finally:
                server.terminate()

    def direct(self) -> pymongo.MongoClient:
        return pymongo.MongoClient(
            "127.0.0.1", self.port, directConnection=True, serverSelectionTimeoutMS=500
        )

    def _answers(self) -> bool:
        try:
            with self.direct() as client:
                return bool(client.admin.command("hello"))
        except pymongo.errors.ConnectionFailure:
            return False

    def is_healthy(self) -> bool:
        kind, *command = self.service["healthcheck"]["test"]
        assert kind == "CMD"
        check = subprocess.run(command, env=self._environment, check=False, timeout=2 * PATIENCE)
        return check.returncode == 0


@pytest.mark.parametrize("has_login", [False, True], ids=["without a login", "with a login"])
def test_standalone_server_becomes_a_replica_set_with_its_data(has_login, tmp_path):
    container = Container(WITH_LOGIN if has_login else WITHOUT_LOGIN, tmp_path)
    suffix = ", with a login" if has_login else ""
    host_uri = URIS[f"The host{suffix}"].replace("27017", str(container.port))
    app = App("shop")

    @app.once(key="order")
    def sell(order):
        app.client.shop.stock.update_one({"_id": "pen"}, {"$inc": {"left": -1}})

    with container.running(["mongod"]), container.direct() as anonymous:
        if has_login:
            user, password = container.service["environment"].values()
            anonymous.admin.command("createUser", user, pwd=password, roles=["root"])
        with MongoClient(host_uri) as app.client:
            app.client.shop.stock.insert_one({"_id": "pen", "left": 10})
            with pytest.raises(ConfigurationError, match="docs/replica-set.md"):
                sell("order-1")
        # On an empty volume, the image runs such a server first.
        assert not container.is_healthy()

    with container.running(container.service["command"]):
        eventually(container.is_healthy)
        with Proxy(container.port, command="update", times=2) as network:
            address = f"127.0.0.1:{network.port}"
            uri = URIS[f"Another container{suffix}"].replace("mongo:27017", address)
            with MongoClient(uri) as client:
                client.shop.stock.update_one({"_id": "pen"}, {"$inc": {"left": -1}})
            assert network.hits == 2
        with MongoClient(host_uri) as app.client:
            sell("order-1")

    with container.running(container.service["command"]), container.direct() as anonymous:
        eventually(container.is_healthy)
        uri = host_uri.replace("directConnection=true", "replicaSet=rs0")
        with MongoClient(uri) as app.client:
            sell("order-1")
            assert app.client.shop.stock.find_one() == {"_id": "pen", "left": 8}
        if has_login:
            with pytest.raises(OperationFailure, match="requires authentication"):
                anonymous.shop.stock.find_one()
