"""A replica set that requires a login, and that also accepts TLS."""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import trustme
from pymongo import MongoClient

from tests.support import Mongod, random_name


class SecureMongod:
    """The users of a running server.

    Attributes:
        root: A plain client that may do everything.
        ca_file: The issuer of the server's certificate.
    """

    def __init__(self, server: Mongod, root: MongoClient[dict[str, Any]], ca_file: Path) -> None:
        self.root = root
        self.ca_file = ca_file
        self._server = server

    def create_user(self, database: str, roles: Sequence[str] = ("readWrite",)) -> str:
        """Give a database a user of the same name, and return its URI, which has that appName."""
        password = random_name("password")
        self.root[database].command("createUser", database, pwd=password, roles=list(roles))
        return self._uri(database, password)

    def grant(self, database: str, actions: Mapping[str, Sequence[str]]) -> None:
        """Give a database's user these actions, by collection."""
        privileges = [
            {"resource": {"db": database, "collection": collection}, "actions": list(granted)}
            for collection, granted in actions.items()
        ]
        role = random_name("role")
        self.root[database].command("createRole", role, privileges=privileges, roles=[])
        self.root[database].command("grantRolesToUser", database, roles=[role])

    def rotate_password(self, database: str) -> str:
        """Change a user's password and return the new URI. Open connections stay logged in."""
        password = random_name("password")
        self.root[database].command("updateUser", database, pwd=password)
        return self._uri(database, password)

    def _uri(self, database: str, password: str) -> str:
        uri = self._server.uri.replace("//", f"//{database}:{password}@")
        # After a rejected login, the driver waits for its next heartbeat.
        options = f"&appName={database}&socketTimeoutMS=10000&heartbeatFrequencyMS=1000"
        return uri.replace("/?", f"/{database}?") + options


@contextmanager
def secure_mongod(folder: Path) -> Iterator[SecureMongod]:
    """Run the server, with its keys in this folder."""
    key, certificate, ca_file = folder / "key", folder / "server.pem", folder / "ca.pem"
    key.write_text(secrets.token_hex(32))
    key.chmod(0o600)
    authority = trustme.CA()
    authority.cert_pem.write_to_path(ca_file)
    authority.issue_cert("127.0.0.1").private_key_and_cert_chain_pem.write_to_path(certificate)
    options = [
        "--auth",
        f"--keyFile={key}",
        "--tlsMode=allowTLS",
        f"--tlsCertificateKeyFile={certificate}",
        f"--tlsCAFile={ca_file}",
        "--tlsAllowConnectionsWithoutCertificates",
    ]
    with Mongod(extra_args=options) as server:
        with MongoClient[dict[str, Any]](server.uri) as client:
            client.admin.command("createUser", "root", pwd="root", roles=["root"])
        with MongoClient[dict[str, Any]](server.uri, username="root", password="root") as root:
            yield SecureMongod(server, root, ca_file)


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[MongoClient[dict[str, Any]]]:
    """A client with the root role on a replica set that requires authentication."""
    key_file = tmp_path_factory.mktemp("auth") / "key"
    key_file.write_text(secrets.token_hex(32))
    key_file.chmod(0o600)
    with Mongod(extra_args=["--auth", "--keyFile", str(key_file)]) as server:
        with MongoClient[dict[str, Any]](server.uri) as client:
            client.admin.command("createUser", "root", pwd="root", roles=["root"])
        with MongoClient[dict[str, Any]](server.uri, username="root", password="root") as client:
            yield client
