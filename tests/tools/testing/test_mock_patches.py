"""A test that has replaced PyMongo's client does not reach a server through saferetry's."""

import functools
import subprocess
import sys
import textwrap
from unittest import mock

import mongomock
import pymongo
import pymongo.mongo_client
import pytest
import wrapt
from mongomock_motor import AsyncMongoMockClient

import saferetry
from saferetry.errors import ConfigurationError
from saferetry.testing import lose_reply
from tests.support.driving import done

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]


class FakeClient:
    """A test's own replacement, which no library knows."""


@pytest.fixture
def name(api):
    return "AsyncMongoClient" if api.is_async else "MongoClient"


@pytest.mark.parametrize(
    "patch",
    [{}, {"spec": True}, {"new": mock.MagicMock}, {"new": FakeClient}, {"new": lambda *_: {}}],
    ids=["mock", "spec", "mock class", "fake", "lambda"],
)
def test_mock_is_noticed_without_mongomock(api, name, mongod, monkeypatch, patch):
    monkeypatch.delitem(sys.modules, "mongomock")
    with (
        mock.patch(f"pymongo.{name}", **patch),
        pytest.raises(ConfigurationError, match=f"your_module.{name}"),
    ):
        api.client(mongod.uri)


def test_client_of_mongomock_is_noticed(api, name, mongod):
    replacement = AsyncMongoMockClient if api.is_async else mongomock.MongoClient
    with (
        mock.patch(f"pymongo.{name}", replacement),
        pytest.raises(ConfigurationError, match=f"replaced pymongo.{name}"),
    ):
        api.client(mongod.uri)


def test_mongomocks_own_patch_is_noticed(mongod):
    with (
        mongomock.patch(on_new="create"),
        pytest.raises(ConfigurationError, match=r"replaced pymongo\.MongoClient"),
    ):
        saferetry.MongoClient(mongod.uri)


def test_patch_in_the_clients_own_module_is_noticed(mongod):
    with (
        mock.patch("pymongo.mongo_client.MongoClient"),
        pytest.raises(ConfigurationError, match="pymongo.mongo_client.MongoClient"),
    ):
        saferetry.MongoClient(mongod.uri).close()


@pytest.mark.parametrize(
    "replace",
    [
        wrapt.CallableObjectProxy,
        lambda real: functools.partial(real, appname="shop"),
        lambda real: functools.wraps(real, updated=())(lambda uri: real(uri, appname="shop")),
        lambda real: getattr(saferetry, real.__name__),
    ],
    ids=["proxy", "partial", "wraps", "saferetry"],
)
async def test_wrapper_of_the_real_class_keeps_the_retries_even_in_a_test(
    api, name, mongod, database_name, replace
):
    with mock.patch(f"pymongo.{name}", replace(getattr(pymongo, name))):
        client = api.client(mongod.uri)
        orders = client[database_name].orders
        with lose_reply(client):
            await done(orders.insert_one({}))
        assert await done(orders.count_documents({})) == 1


def test_subclass_in_a_test_is_noticed(api, name, mongod):
    class OfflineClient(getattr(pymongo, name)):
        pass

    with mock.patch(f"pymongo.{name}", OfflineClient), pytest.raises(ConfigurationError):
        api.client(mongod.uri)


async def test_replacement_may_itself_create_a_saferetry_client(api, name, mongod):
    def test_servers_client():
        return api.client(mongod.uri)

    with mock.patch(f"pymongo.{name}", test_servers_client):
        client = getattr(pymongo, name)()
    assert (await done(client.admin.command("ping")))["ok"]


def run_program(source, *arguments):
    command = [sys.executable, "-c", textwrap.dedent(source), *arguments]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout.splitlines()


def test_production_factories_may_be_installed_before_the_import(mongod, database_name):
    source = """
        import sys, unittest.mock, pymongo

        def factory_of(real):
            return lambda *args, **options: real(*args, appname="shop", **options)

        pymongo.MongoClient = factory_of(pymongo.MongoClient)
        pymongo.AsyncMongoClient = factory_of(pymongo.AsyncMongoClient)
        import saferetry

        uri, database = sys.argv[1:]
        saferetry.AsyncMongoClient(uri)
        client = saferetry.MongoClient(uri)

        @saferetry.App("shop", client, database=database).once(key="key", name="place")
        def place(key):
            client[database].orders.insert_one({})

        place("order-1")
        place("order-1")
        print(client[database].orders.count_documents({}))
    """
    assert run_program(source, mongod.uri, database_name) == ["1"]


def test_first_import_under_patches_works_after_them(mongod, database_name):
    source = """
        import sys, mongomock, mongomock_motor
        from unittest import mock

        uri, database = sys.argv[1:]
        with (
            mongomock.patch(on_new="create"),
            mock.patch("pymongo.AsyncMongoClient", mongomock_motor.AsyncMongoMockClient),
        ):
            import saferetry

            for client_class in (saferetry.MongoClient, saferetry.AsyncMongoClient):
                try:
                    client_class(uri)
                except saferetry.errors.ConfigurationError:
                    print("refused")
        print("on the server:", saferetry.MongoClient(uri)[database].orders.count_documents({}))
    """
    assert run_program(source, mongod.uri, database_name) == ["refused"] * 2 + ["on the server: 0"]
