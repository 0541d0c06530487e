"""What a newcomer is told while setting up, and that following it helps."""

from __future__ import annotations

import re
from threading import Lock
from unittest import mock

import mongomock
import pymongo
import pytest
from motor.motor_asyncio import AsyncIOMotorClient

import saferetry
from saferetry import App, AsyncMongoClient, MongoClient, Settings
from saferetry.errors import ConfigurationError, ConnectionFailure, ServerSelectionTimeoutError
from saferetry.kafka import PollBudget
from saferetry.testing import MockClient
from tests.support import Mongod, Proxy, eventually, random_name
from tests.support.driving import api, done
from tests.support.manual import ROOT

__all__ = ["api"]

URI = "mongodb://127.0.0.1:1/shop"
VARIABLE = "SAFERETRY_SOCKET_TIMEOUT_MS"


@pytest.fixture
def new_process(monkeypatch):
    """No client has warned of a missing timeout yet."""
    monkeypatch.setattr(saferetry.client, "_timeout_warning", Lock())


@pytest.mark.usefixtures("new_process")
@pytest.mark.parametrize("client_class", [MongoClient, AsyncMongoClient])
@pytest.mark.parametrize(
    "options",
    [{}, {"socketTimeoutMS": None}, {"connectTimeoutMS": 0}, {"serverSelectionTimeoutMS": 500}],
)
def test_client_without_a_timeout_warns_once_and_sets_none(client_class, options, caplog):
    clients = [client_class(URI, connect=False, **options) for _ in range(2)]
    (warning,) = caplog.messages
    assert all(word in warning for word in ("hang", "maxTimeMS", "socketTimeoutMS", VARIABLE))
    assert [client.options.pool_options.socket_timeout for client in clients] == [None, None]


@pytest.mark.usefixtures("new_process")
def test_warning_does_not_advise_a_variable_that_none_overrides(monkeypatch, caplog):
    monkeypatch.setenv(VARIABLE, "10000")
    MongoClient(URI, connect=False, socketTimeoutMS=None).close()
    (warning,) = caplog.messages
    assert f"overrides {VARIABLE}" in warning
    assert f"set {VARIABLE}" not in warning


@pytest.mark.usefixtures("new_process")
@pytest.mark.parametrize(
    ("query", "options", "variable"),
    [
        ("?socketTimeoutMS=10000", {}, ""),
        ("?appName=a&sockettimeoutms=0&w=1", {}, ""),
        ("?timeoutMS=10000", {}, ""),
        ("?timeoutMS=0", {}, ""),
        ("", {"socketTimeoutMS": 10_000}, ""),
        ("", {"socketTimeoutMS": 0}, ""),
        ("", {"saferetry": Settings(socket_timeout_ms=0)}, ""),
        ("", {"saferetry": Settings(disabled=True)}, ""),
        ("", {}, "10000"),
        ("", {}, "0"),
    ],
)
def test_timeout_or_explicit_zero_silences_only_that_client(
    query, options, variable, monkeypatch, caplog
):
    monkeypatch.setenv(VARIABLE, variable)
    MongoClient(URI + query, connect=False, **options).close()
    assert not caplog.records
    monkeypatch.setenv(VARIABLE, "")
    MongoClient(URI, connect=False, saferetry=Settings(retry_ms=5)).close()
    assert len(caplog.records) == 1


@pytest.mark.parametrize("use", [lambda c: App("shop", c), lambda c: PollBudget(1000, 1, client=c)])
@pytest.mark.parametrize(
    ("create", "advice"),
    [
        (lambda: pymongo.MongoClient(URI, connect=False), "import MongoClient$"),
        (lambda: pymongo.AsyncMongoClient(URI), "import AsyncMongoClient$"),
        (lambda: AsyncIOMotorClient(URI), "Motor.*import AsyncMongoClient$"),
        (lambda: type("Own", (AsyncIOMotorClient,), {})(URI), "Motor.*import AsyncMongoClient$"),
        (mongomock.MongoClient, "MockClient"),
        (lambda: MongoClient(URI, connect=False).shop, "the client that it belongs to"),
        (lambda: MockClient().shop, "the client that it belongs to"),
        (lambda: URI, r"saferetry\.MongoClient\(uri\)"),
    ],
)
def test_foreign_client_is_told_what_replaces_it(use, create, advice):
    with pytest.raises(ConfigurationError, match=advice):
        use(create())


def test_standalone_server_leads_to_the_page_with_the_compose_file(standalone, caplog):
    with MongoClient(standalone.uri) as client:
        app = App(random_name("shop"), client, database="shop")
        with pytest.raises(ConfigurationError, match="standalone") as refusal:
            app.once(key="order")(lambda order: None)("order-1")
    warning = caplog.messages[0]
    assert warning.startswith(f"127.0.0.1:{standalone.port} is a standalone server")
    for message in (warning, str(refusal.value)):
        assert "compose.yaml" in (ROOT / re.search(r"docs/\S+\.md", message)[0]).read_text()


@pytest.mark.parametrize("timeout_ms", [1_500, 3_000], ids=["at once", "in slices"])
async def test_example_uri_on_a_standalone_server_leads_to_the_page(
    api, standalone, timeout_ms, caplog
):
    uri = f"mongodb://127.0.0.1:{standalone.port}/?replicaSet=rs0"
    client = api.client(uri, serverSelectionTimeoutMS=timeout_ms)
    with pytest.raises(ServerSelectionTimeoutError):
        await done(client.shop.orders.insert_one({}))
    assert caplog.text.count("Otherwise the server is a standalone") == 1


@pytest.mark.server
def test_set_that_is_not_initiated_or_not_reachable_by_its_name_is_explained(caplog):
    def advice_for(uri, *, is_discovered=False):
        caplog.clear()
        with (
            MongoClient(uri, serverSelectionTimeoutMS=1_500) as client,
            pytest.raises(ServerSelectionTimeoutError),
        ):
            if is_discovered:
                eventually(lambda: client.topology_description.has_known_servers)
            client.shop.orders.insert_one({})
        return caplog.text

    with Mongod(initiate=False) as server, server.direct() as admin:
        assert "run rs.initiate()" in advice_for(server.uri)
        assert "run rs.initiate()" in advice_for(server.uri.partition("?")[0], is_discovered=True)
        member = {"_id": 0, "host": f"127.0.0.1:{server.port}"}
        admin.admin.command("replSetInitiate", {"_id": "rs0", "members": [member]})
        eventually(lambda: admin.admin.command("hello")["isWritablePrimary"])

        # As seen from a container: the proxy's address works, and the member's own does not.
        with Proxy(server.port) as network, refusing_connections_to(server.port):
            uri = f"mongodb://127.0.0.1:{network.port}/"
            assert "add directConnection=true" in advice_for(uri)
            with MongoClient(f"{uri}?directConnection=true") as client:
                client.shop.orders.insert_one({})

        # An outage is no mistake.
        with MongoClient(server.uri, serverSelectionTimeoutMS=1_500) as client:
            client.shop.orders.insert_one({})
            server.kill()
            caplog.clear()
            with pytest.raises(ConnectionFailure):
                client.shop.orders.insert_one({})
        assert "directConnection" not in caplog.text + advice_for(server.uri)


def refusing_connections_to(port):
    """Return a context in which the synchronous driver cannot connect to a port."""
    connect = pymongo.pool_shared._create_connection

    def refuse(address, *args, **kwargs):
        if address[1] == port:
            raise ConnectionRefusedError
        return connect(address, *args, **kwargs)

    return mock.patch("pymongo.pool_shared._create_connection", refuse)
