"""A login that stays rejected is named and ends the worker; one that recovers does not."""

import math
import sys
import time
from contextlib import ExitStack, contextmanager

import pymongo
import pytest
import trustme
from pymongo.auth_oidc import OIDCCallback

import saferetry
from saferetry import App, AsyncMongoClient, MongoClient
from saferetry._base.logins import add_failure
from saferetry._base.steps import Steps
from saferetry._error_details import format_for_log
from saferetry._worker.runtime.blocking import step_runner_for
from saferetry.errors import AutoReconnect, OperationFailure, SafeRetryError
from tests.support import eventually, fail_command
from tests.support.clock import shorten_backoff

pytestmark = [
    pytest.mark.server,
    pytest.mark.xdist_group("logins"),
    pytest.mark.slow,  # starts and stops many consumers
]

PATIENCE = "saferetry._worker.runtime.login_watch._PATIENCE"
WRITES = ["insert", "update", "findAndModify"]


@pytest.fixture(autouse=True)
def quick_retries(monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.loop._AUTHENTICATION_GRACE", 0.05)
    monkeypatch.setattr(PATIENCE, math.inf)
    shorten_backoff(monkeypatch, 0.1, "RELAY", "CALL_QUEUE", "PARTITION", "STARTUP")


def problems(app):
    return "; ".join(app.status().problems)


def drop_connections(secured, database):
    """Cut one connection, after which the driver replaces all of them."""
    commands = ["aggregate", "findAndModify"]
    return fail_command(
        secured.root, app_name=database, commands=commands, times=1, closeConnection=True
    )


def consumer(shop, uri, client=MongoClient):
    app = shop.app(uri, client=client, handler_retry_ms=200)
    if client is MongoClient:
        shop.add_insert_handler(app, dead_letters=shop.dead)
    else:

        @app.topic(shop.name, dead_letters=shop.dead)
        async def add_async(message):
            await app.client[shop.db.name].effects.insert_one({"value": message.value().decode()})

    return app


@pytest.fixture
def shop(shop, database):
    """A shop whose clients have the appName of its database, as the user's URI has."""
    shop.kafka.create_topic(database)
    shop.name = database
    return shop


@contextmanager
def ending(shop, app, cause, monkeypatch, **options):
    """Run an app, which after the block must name the cause, and end once it is out of time."""
    with pytest.raises(SafeRetryError, match=f"{cause}.*a restart loads"):  # noqa: SIM117
        with shop.running(app, shutdown_timeout=1, **options) as run:
            yield
            eventually(lambda: cause in problems(app) or run.done())
            assert app.status().live
            monkeypatch.setattr(PATIENCE, 0.5)
            eventually(run.done)


def has_forgotten_primary_quietly(app):
    """Return whether the driver has had no primary for a while, and the status does not say so."""
    for _ in range(5):
        time.sleep(0.05)
        if app.client.topology_description.has_writable_server():
            return False
    return "no primary" not in problems(app)


def closing(client) -> Steps[None]:
    yield client.close


@pytest.mark.parametrize("client", [MongoClient, AsyncMongoClient])
def test_a_rotated_password_ends_the_worker_and_its_restart_loses_nothing(
    secured, database, shop, client, monkeypatch, caplog
):
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._ELECTION_GRACE", 0)
    old_uri = secured.create_user(database)
    app = consumer(shop, old_uri, client)
    shop.produce("a")
    with ending(shop, app, "MongoDB has rejected a login", monkeypatch):
        eventually(lambda: shop.effects)
        new_uri = secured.rotate_password(database)
        with drop_connections(secured, database):
            eventually(lambda: "rejected a login" in problems(app))
        eventually(lambda: has_forgotten_primary_quietly(app))
        shop.produce("bc")
    step_runner_for(app.client)(closing(app.client))
    assert "is not ready: MongoDB has rejected a login" in caplog.text
    assert "password_" not in caplog.text

    shop.consume(consumer(shop, new_uri))
    assert shop.effects == list("abc")


@pytest.mark.parametrize("options", ["", "&timeoutMS=600000"], ids=["budget", "timeoutMS"])
def test_a_cluster_time_that_stays_unknown_ends_the_worker(
    secured, database, shop, options, monkeypatch
):
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "200")
    uri = secured.create_user(database) + options
    app = consumer(shop, uri)
    commands = [*WRITES, "find", "aggregate", "commitTransaction"]
    fault = fail_command(secured.root, app_name=database, commands=commands, errorCode=211)
    shop.produce("a")
    with (
        ExitStack() as faults,
        pytest.raises((SafeRetryError, OperationFailure), match="KeyNotFound"),
        shop.running(app, shutdown_timeout=1) as run,
    ):
        eventually(lambda: shop.effects)
        monkeypatch.setattr(PATIENCE, 0.5)
        faults.enter_context(fault)
        shop.produce("b")
        eventually(run.done)

    shop.consume(consumer(shop, uri))
    assert shop.effects == list("ab")


def test_only_a_lack_of_connections_leaves_a_series_of_rejections_open():
    series = add_failure(None, OperationFailure("Authentication failed.", 18))
    assert series is not None
    assert add_failure(series, AutoReconnect("connection pool paused")) is series
    assert add_failure(series, OperationFailure("not authorized on shop", 13)) is None


def test_a_worker_whose_login_recovers_goes_on(secured, database, shop, monkeypatch):
    app = consumer(shop, secured.create_user(database))
    shop.produce("a")
    with shop.running(app) as run:
        eventually(lambda: shop.effects)
        secured.rotate_password(database)
        with drop_connections(secured, database):
            eventually(lambda: "rejected a login" in problems(app))
        shop.produce("b")
        password = app.client.options.pool_options._credentials.password
        secured.root[database].command("updateUser", database, pwd=password)
        eventually(lambda: len(shop.effects) == 2 and app.status().ready)
        monkeypatch.setattr(PATIENCE, 0)
        shop.produce("c")
        eventually(lambda: len(shop.effects) == 3 or run.done())
    assert shop.effects == list("abc")


def test_writes_that_atlas_keeps_refusing_end_the_worker(secured, database, shop, monkeypatch):
    app = consumer(shop, secured.create_user(database))
    shop.produce("a")
    refusal = fail_command(secured.root, app_name=database, commands=WRITES, errorCode=8000)
    with ExitStack() as stack, ending(shop, app, "Atlas has refused an operation", monkeypatch):
        eventually(lambda: shop.stored_offsets)
        stack.enter_context(refusal)
        shop.produce("b")
    assert (shop.effects, shop.stored_offsets) == (["a"], {0: 1})


def test_atlas_may_refuse_the_outbox_of_an_app_that_does_not_publish(
    secured, database, shop, monkeypatch
):
    monkeypatch.setattr(PATIENCE, 0)
    app = consumer(shop, secured.create_user(database))
    shop.produce("a")
    with fail_command(secured.root, app_name=database, commands=["aggregate"], errorCode=8000):
        shop.consume(app)
    assert shop.effects == ["a"]


def test_a_revoked_user_ends_a_worker_that_only_makes_calls(secured, database, monkeypatch):
    monkeypatch.setattr(PATIENCE, 0.5)
    with MongoClient(secured.create_user(database)) as client:
        app = App(database, client)

        @app.after_commit
        def revoke():
            secured.root[database].command("dropUser", database)

        @app.once(key="key")
        def handle(key):
            revoke()

        handle("key")
        with pytest.raises(SafeRetryError, match="MongoDB has rejected a login"):
            app.run(shutdown_timeout=2)


def test_a_wrong_certificate_authority_is_named(
    secured, database, shop, tmp_path, project, monkeypatch, caplog
):
    uri = f"{secured.create_user(database)}&serverSelectionTimeoutMS=1000&tls=true&tlsCAFile="
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    wrong_uri = f"{uri}{tmp_path / 'other.pem'}"
    cause = "certificate verify failed"
    app = consumer(shop, wrong_uri)
    with ending(shop, app, cause, monkeypatch):
        eventually(lambda: f"MongoDB: ServerSelectionTimeoutError ({cause}" in caplog.text)

    module = project.module("app = App('shop')")
    status, _, err = project.main("status", f"{module}:app", "--uri", wrong_uri)
    assert (status, cause in err, "tlsCAFile" in err) == (1, True, True)
    with MongoClient(f"{uri}{secured.ca_file}", serverSelectionTimeoutMS=30_000) as client:
        assert client[database].effects.find_one() is None


def test_a_command_names_a_wrong_password(secured, database, project):
    uri = secured.create_user(database)
    secured.rotate_password(database)
    module = project.module("app = App('shop')")
    status, _, err = project.main("calls", "list", f"{module}:app", "--uri", uri)
    assert status == 1
    assert err.startswith("saferetry: MongoDB has rejected a login")
    assert "password_" not in err


class TokenServiceDownError(Exception):
    pass


class NoToken(OIDCCallback):
    def fetch(self, context):
        raise TokenServiceDownError


def client_without_token(uri):
    properties = {"OIDC_CALLBACK": NoToken()}
    return MongoClient(uri, authMechanism="MONGODB-OIDC", authMechanismProperties=properties)


def test_a_worker_waits_for_the_token_of_its_mongodb_login(secured, database, shop):
    with client_without_token("mongodb://{}:{}".format(*secured.root.address)) as client:
        app = App(shop.name, client, database=database)
        shop.add_insert_handler(app)
        with shop.running(app) as run:
            eventually(lambda: "NoMongoDbTokenError" in problems(app) or run.done())
            assert app.status().live


def test_a_message_is_not_blamed_for_a_token_that_its_handler_lacks(
    secured, database, shop, caplog
):
    app = shop.app(secured.create_user(database))
    is_down = [True]
    with client_without_token("mongodb://{}:{}".format(*secured.root.address)) as other:

        @app.topic(shop.name, dead_letters=shop.dead)
        def add(message):
            if is_down:
                with saferetry.outside_transaction():
                    other.prices.current.find_one()
            app.client[database].effects.insert_one({"value": message.value().decode()})

        shop.produce("a")
        with shop.running(app):
            eventually(lambda: "is paused" in caplog.text or shop.stored_offsets)
            is_down.clear()
            eventually(lambda: shop.stored_offsets)
    assert shop.effects == ["a"]


def test_a_missing_package_for_the_login_ends_the_worker_and_is_named(
    secured, database, shop, monkeypatch
):
    monkeypatch.setitem(sys.modules, "pymongo_auth_aws", None)
    uri = "mongodb://{}:{}/?authMechanism=MONGODB-AWS".format(*secured.root.address)
    app = shop.app(uri)
    shop.add_insert_handler(app)
    with pytest.raises(pymongo.errors.ConfigurationError) as caught, shop.running(app) as run:
        eventually(lambda: "NoMongoDbTokenError" in problems(app) or run.done())
    assert "requires pymongo-auth-aws" in format_for_log(caught.value, is_handlers=False)


@pytest.mark.parametrize("transaction", [True, False])
@pytest.mark.parametrize("fault", ["password", "certificate"])
def test_a_tenants_rejected_login_only_makes_its_partition_wait(
    secured, database, shop, mongod, monkeypatch, tmp_path, fault, transaction
):
    monkeypatch.setattr(PATIENCE, 0)
    good_uri = secured.create_user(database)
    trustme.CA().cert_pem.write_to_path(tmp_path / "other.pem")
    uris = [good_uri.replace("password_", "wrong_")]
    if fault == "certificate":
        options = f"serverSelectionTimeoutMS=100&tls=true&tlsCAFile={tmp_path / 'other.pem'}"
        uris = [f"{good_uri}&{options}"]
    app = shop.app(mongod.uri, handler_retry_ms=100)
    attempts = []

    @app.topic(shop.name, dead_letters=shop.dead, transaction=transaction)
    def add(message):
        attempts.append(message.offset())
        with pymongo.MongoClient(uris[-1]) as tenant:
            tenant[database].effects.insert_one({"value": message.value().decode()})

    shop.produce("a")
    with shop.running(app) as run:
        eventually(lambda: len(attempts) > 5 or run.done())
        assert "MongoDB has" not in problems(app)
        uris.append(good_uri)
        eventually(lambda: shop.effects or run.done())
    app.client.drop_database(database)
    assert shop.effects == ["a"]


def test_a_missing_privilege_on_one_tenants_database_only_makes_its_partition_wait(
    secured, database, shop, caplog
):
    shop.name = f"{database}-tenants"
    shop.kafka.create_topic(shop.name, 2)
    app = shop.app(secured.create_user(database))

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(message):
        tenant = message.value().decode()
        app.client[tenant].effects.insert_one({"value": tenant})

    shop.produce(["forbidden"], partition=0)
    with pytest.raises(OperationFailure, match="is not at fault"), shop.running(app) as run:
        eventually(lambda: "is paused" in caplog.text or run.done())
        shop.produce([database], partition=1)
        eventually(lambda: shop.effects or run.done())
        shop.produce(["forbidden"], partition=1)  # now the worker can do nothing at all
        eventually(run.done)
    assert (shop.effects, shop.stored_offsets) == ([database], {1: 1})
    assert "OperationFailure 13 Unauthorized. It will not pass" in caplog.text
    assert ", in add" in caplog.text


def test_a_tenants_own_server_ends_no_worker_that_has_only_its_partition(
    secured, database, shop, mongod
):
    app = shop.app(mongod.uri)
    attempts = []
    with pymongo.MongoClient(secured.create_user(database)) as tenant:

        @app.topic(shop.name, dead_letters=shop.dead)
        def add(message):
            attempts.append(message.offset())
            tenant.forbidden.effects.insert_one({})

        shop.produce("a")
        with shop.running(app) as run:
            eventually(lambda: len(attempts) > 2 or run.done())
            assert [each.offset for each in app.partitions()] == [0]
    app.client.drop_database(database)


def test_a_reserved_collection_name_fails_its_message_with_access_control_too(
    secured, database, shop
):
    app = shop.app(secured.create_user(database))

    @app.topic(shop.name, dead_letters=shop.dead)
    def add(message):
        app.client[database][message.value().decode()].insert_one({"value": "stored"})

    shop.produce(["system.login", "effects"])
    shop.consume(app)
    assert [letter.value() for letter in shop.dead_letters(1)] == [b"system.login"]
    assert shop.effects == ["stored"]
