"""SASL over TLS: the documented ACLs are enough, and each of them is needed."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing

import pytest
import trustme
from confluent_kafka import TopicPartition

from saferetry import App
from saferetry._worker.consumer.admin.redrive import DeadLetterQueue, LetterFilter
from saferetry._worker.consumer.admin.seek import positions
from saferetry._worker.consumer.polling.fetcher import wake_fetching_threads
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.registry import registry_of
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually, fail_command
from tests.support.secure_broker import Permission, SecureBroker
from tests.support.secure_mongod import secure_mongod
from tests.support.shop import Shop
from tests.tools.cli.project import get, project

__all__ = ["project"]

pytestmark = [pytest.mark.apache_kafka, pytest.mark.xdist_group("secure_broker")]

TIMEOUT = 60  # seconds

# The file `tokens.down` in the working directory stands for an outage of the token service.
OAUTH_SETTINGS = """
        import base64, json, os, time

        def fetch_token(_config):
            if os.path.exists("tokens.down"):
                raise ConnectionError
            expiry = int(time.time()) + {lifetime}
            parts = {{"alg": "none"}}, {{"sub": kafka["sasl.username"], "exp": expiry}}
            encoded = [base64.urlsafe_b64encode(json.dumps(part).encode()) for part in parts]
            return "".join(part.decode().rstrip("=") + "." for part in encoded), expiry

        kafka = {{**{login!r}, "sasl.mechanism": "OAUTHBEARER", "oauth_cb": fetch_token}}
"""


@pytest.fixture(scope="module")
def kafka(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SecureBroker]:
    with SecureBroker(tmp_path_factory.mktemp("tls")) as broker:
        yield broker


@pytest.fixture
def acls(shop: Shop) -> dict[str, Permission]:
    """The least permissions of a consumer."""
    return {
        "topic": ("READ", "TOPIC", shop.name),
        "group": ("READ", "GROUP", shop.name),
        "dead letters": ("WRITE", "TOPIC", shop.dead),
    }


@pytest.fixture
def app(shop: Shop) -> App:
    """An app with three messages waiting, of which the second fails."""
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def handle(message) -> None:
        app.client[shop.db.name].effects.insert_one({"value": int(message.value())})

    shop.produce([1, "malformed", 2])
    return app


def error_of_run(shop: Shop, app: App, settings) -> str:
    with pytest.raises(SafeRetryError) as raised, shop.running(app, **settings) as run:
        eventually(run.done, TIMEOUT)
    return str(raised.value)


@pytest.mark.parametrize("missing", ["topic", "group", "dead letters"])
def test_missing_acl_stops_the_run_and_granting_it_loses_nothing(
    kafka, shop, app, acls, protocol, missing
) -> None:
    # DESCRIBE lets the consumer get as far as it can.
    weakened = {**acls, missing: ("DESCRIBE", *acls[missing][1:])}
    login = kafka.create_user(weakened.values())
    assert re.search("(?i)authorization.failed", error_of_run(shop, app, login | protocol))

    shop.consume(app, TIMEOUT, **kafka.create_user(acls.values()), **protocol)
    assert shop.effects == [1, 2]
    assert [letter.value() for letter in shop.dead_letters(1, TIMEOUT)] == [b"malformed"]


def test_commands_need_no_more_than_to_read_the_dead_letters(kafka, shop, app, acls) -> None:
    login = kafka.create_user([*acls.values(), ("READ", "TOPIC", shop.dead)])
    shop.consume(app, TIMEOUT, **login)
    (position,) = positions(app.client, shop.db.name, app.name, shop.name, login)
    assert position.next == 3
    registry = registry_of(app)
    queue = DeadLetterQueue(app.name, registry.records, registry.topics, login, shop.dead)
    assert len(list(queue.scan(LetterFilter()))) == 1


def test_waking_the_fetching_threads_keeps_the_login(kafka, shop, acls) -> None:
    config = KafkaConfig(shop.name, kafka.create_user(acls.values()))
    with closing(clients.partition_reader(config)) as consumer:
        wake_fetching_threads(consumer, config)
        # The group's coordinator gets a connection of its own, which logs in only now.
        (committed,) = consumer.committed([TopicPartition(shop.name, 0)], PATIENCE)
    assert committed.error is None


def test_wrong_password_is_reported_but_not_shown(kafka, shop, app, acls, caplog) -> None:
    login = {**kafka.create_user(acls.values()), "sasl.password": "mistyped-secret"}
    error = error_of_run(shop, app, login)
    assert "invalid credentials" in error
    assert "mistyped-secret" not in error + caplog.text


def test_untrusted_certificate_is_reported(kafka, shop, app, acls) -> None:
    other_authority = trustme.CA().cert_pem.bytes().decode()
    login = {**kafka.create_user(acls.values()), "ssl.ca.pem": other_authority}
    assert "certificate" in error_of_run(shop, app, login)


def test_the_commands_log_in_with_a_callback_from_the_apps_module(
    kafka, shop, app, acls, project, mongod
) -> None:
    shop.consume(app, TIMEOUT)
    assert len(shop.dead_letters(1)) == 1
    login = kafka.create_user([*acls.values(), ("READ", "TOPIC", shop.dead)])
    module = project.module(f"""
        {OAUTH_SETTINGS.format(login=login, lifetime=3600)}
        app = App({shop.name!r}, MongoClient({mongod.uri!r}), database={shop.db.name!r})

        @app.topic({shop.name!r}, dead_letters={shop.dead!r})
        def fixed(message):
            app.client[{shop.db.name!r}].effects.insert_one({{"value": message.value().decode()}})
    """)
    for command in (
        ["dead-letters", "redrive", f"{module}:app", "--yes"],
        ["status", f"{module}:app"],
        ["seek", f"{module}:app", shop.name],
        ["doctor", mongod.uri.replace("/?", f"/{shop.db.name}?")],
    ):
        status, out, err = project.main(*command, "--kafka", f"{module}:kafka")
        assert status == 0, out + err
    assert shop.effects == [1, 2, "malformed"]


def test_every_command_names_a_wrong_password(kafka, shop, acls, project, mongod, monkeypatch):
    monkeypatch.setattr("saferetry._worker.kafka.cluster.REQUEST_TIMEOUT", 2)
    login = {**kafka.create_user(acls.values()), "sasl.password": "mistyped-secret"}
    module = project.module(f"""
        kafka = {login!r}
        app = App({shop.name!r}, MongoClient({mongod.uri!r}), database={shop.db.name!r})
        app.topic({shop.name!r}, dead_letters={shop.dead!r})(lambda message: None)
    """)
    for command in (
        ["seek", f"{module}:app", shop.name],
        ["skip", f"{module}:app", shop.name, "--partition", "0"],
        ["dead-letters", "list", f"{module}:app"],
        ["doctor", mongod.uri.replace("/?", f"/{shop.db.name}?")],
    ):
        status, out, err = project.main(*command, "--kafka", f"{module}:kafka")
        assert status == 1
        assert "invalid credentials" in " ".join((out + err).split())
        assert "mistyped-secret" not in out + err


def test_a_rotated_password_ends_the_worker(kafka, shop, app, acls, monkeypatch) -> None:
    monkeypatch.setattr("saferetry._worker.runtime.login_watch._PATIENCE", 0)
    # Only a new connection logs in again.
    login = {**kafka.create_user(acls.values()), "connections.max.idle.ms": 2_000}
    with (
        pytest.raises(SafeRetryError, match=r"invalid credentials.*a restart loads"),
        shop.running(app, shutdown_timeout=2, **login) as run,
    ):
        eventually(lambda: shop.stored_offsets == shop.produced, TIMEOUT)
        login["sasl.password"] = kafka.set_password(login["sasl.username"])
        eventually(run.done, TIMEOUT)

    shop.produce([3])
    shop.consume(app, TIMEOUT, **login)
    assert shop.effects == [1, 2, 3]


@pytest.fixture
def secured(tmp_path_factory):
    with secure_mongod(tmp_path_factory.mktemp("mongod")) as server:
        yield server


def test_a_worker_goes_through_a_token_outage_and_a_rotated_password(kafka, secured, project):
    shop = Shop(kafka, "", secured.root, "shop")
    kafka.create_topic(shop.name)
    login = kafka.create_user([("READ", "TOPIC", shop.name), ("READ", "GROUP", shop.name)])
    login |= {"session.timeout.ms": 6_000, "heartbeat.interval.ms": 500}
    module = project.module(f"""
        {OAUTH_SETTINGS.format(login=login, lifetime=6)}
        from saferetry._worker.runtime import login_watch

        login_watch._PATIENCE = 1
        app = App({shop.name!r})

        @app.topic({shop.name!r})
        def add(message):
            app.client.shop.effects.insert_one({{"value": int(message.value())}})
    """)
    command = "run", f"{module}:app", "--kafka", f"{module}:kafka", "--http", "127.0.0.1:0"
    tls = f"&tls=true&tlsCAFile={secured.ca_file}"
    outage = project.folder / "tokens.down"
    shop.produce(range(10))

    with project.worker(*command, MONGODB_URI=secured.create_user("shop") + tls) as worker:
        port = worker.port()
        worker.wait_until(lambda: len(shop.effects) == 10)

        outage.touch()
        worker.wait_until(lambda: "no token for Kafka" in get(port, "/readyz")[1])
        assert get(port, "/livez")[0] == 200
        shop.produce(range(10, 20))
        outage.unlink()
        worker.wait_until(lambda: len(shop.effects) == 20)

        new_uri = secured.rotate_password("shop")
        # A commit loses its connection, and no new one can log in to repeat it.
        lost = {"commands": ["commitTransaction"], "times": 1, "closeConnection": True}
        with fail_command(secured.root, app_name="shop", **lost):
            shop.produce(range(20, 30))
            assert worker.wait() == 1, worker.log
        assert "is not ready: MongoDB has rejected a login" in worker.log
        assert "a restart loads the current credentials" in worker.log
        assert "password_" not in worker.log

    with project.worker(*command, MONGODB_URI=new_uri + tls) as worker:
        worker.wait_until(lambda: shop.stored_offsets == shop.produced)
        assert worker.terminate() == 0
    assert shop.effects == list(range(30))
