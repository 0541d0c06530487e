"""An expired certificate ends a worker, and an outage of the token service only delays it."""

import datetime as dt
import shutil
import threading
import time
from contextlib import closing

import pytest
from confluent_kafka import Consumer, KafkaError, Message

from saferetry._worker.consumer.service import ConsumerService
from saferetry._worker.kafka import clients
from saferetry._worker.kafka.cluster import Cluster
from saferetry.errors import ConfigurationError, SafeRetryError
from tests.support import PATIENCE, eventually
from tests.support.gauges import gauge
from tests.support.group import use_consumer
from tests.support.secure_broker import SecureBroker
from tests.support.tcp_proxy import TcpProxy
from tests.support.tokens import with_tokens

__all__ = ["gauge"]

pytestmark = pytest.mark.apache_kafka

FAILED_LOOKUP = KafkaError(
    KafkaError._AUTHENTICATION, "FindCoordinator response error: Local: Authentication failure"
)


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with SecureBroker(tmp_path_factory.mktemp("tls"), mutual_tls=True) as broker:
        yield broker


@pytest.fixture
def renew(kafka, tmp_path):
    """Replaces the client's certificate and key, and returns the time at which they expire."""

    def issue(seconds=3600):
        expiry = dt.datetime.now(dt.UTC) + dt.timedelta(seconds=seconds)
        certificate = kafka.authority.issue_cert("worker.example", not_after=expiry)
        certificate.cert_chain_pems[0].write_to_path(tmp_path / "client.crt")
        certificate.private_key_pem.write_to_path(tmp_path / "client.key")
        return expiry.timestamp()

    return issue


@pytest.fixture
def login(kafka, shop, renew, tmp_path):
    renew()
    return {
        **kafka.create_user([("ALL", "TOPIC", f"{shop.name}*"), ("READ", "GROUP", shop.name)]),
        "ssl.certificate.location": str(tmp_path / "client.crt"),
        "ssl.key.location": str(tmp_path / "client.key"),
    }


@pytest.fixture
def app(shop):
    app = shop.app()

    @app.topic(shop.name, dead_letters=shop.dead)
    def handle(message):
        app.client[shop.db.name].effects.insert_one({"value": int(message.value())})

    return app


@pytest.fixture
def impatient(monkeypatch):
    """End a run at its first rejection, unless a broker accepts the probe."""
    monkeypatch.setattr("saferetry._worker.kafka.logins._ROUTINE", 0)
    monkeypatch.setattr("saferetry._worker.runtime.login_watch._PATIENCE", 0)


def change_dead_letter_producer(monkeypatch, changes):
    new_producer = clients.Producer
    monkeypatch.setattr(clients, "Producer", lambda settings: new_producer(settings | changes))


@pytest.mark.parametrize("waits", ["short", pytest.param("real", marks=pytest.mark.slice)])
def test_an_expired_certificate_ends_the_worker_although_its_file_is_renewed(
    shop, app, login, renew, monkeypatch, request, waits
):
    if waits == "short":
        request.getfixturevalue("impatient")
        monkeypatch.setattr("saferetry._worker.kafka.cluster.REQUEST_TIMEOUT", 2)
    # The run starts with a certificate that is about to expire. So that a slow start cannot
    # matter, only the idle producer loads that one, and the other clients get its successor.
    expiry = renew(seconds=3)
    old = {name: f"{login[name]}.old" for name in ("ssl.certificate.location", "ssl.key.location")}
    for name, copy in old.items():
        shutil.copy(login[name], copy)
    change_dead_letter_producer(monkeypatch, {**old, "connections.max.idle.ms": 500})
    renew_at_start(monkeypatch, renew)

    shop.produce([1])
    with (
        pytest.raises(SafeRetryError, match=r"alert.*certificate.*a restart loads"),
        shop.running(app, shutdown_timeout=2, **login) as run,
    ):
        eventually(lambda: shop.effects and time.time() > expiry + 2)
        shop.produce(["malformed", 2])
        eventually(run.done, 2 * PATIENCE)

    monkeypatch.undo()
    shop.consume(app, **login)
    assert shop.effects == [1, 2]
    assert [letter.value() for letter in shop.all_dead_letters()] == [b"malformed"]


def renew_at_start(monkeypatch, renew):
    def start(service, start=ConsumerService.start):
        renew()
        start(service)

    monkeypatch.setattr(ConsumerService, "start", start)


@pytest.mark.usefixtures("impatient")
def test_after_a_renewal_one_brokers_rejection_still_ends_no_worker(
    shop, app, login, renew, monkeypatch, caplog
):
    class RejectedOnce(Consumer):
        def __init__(self, settings):
            super().__init__(settings)
            settings["error_cb"](KafkaError(KafkaError._SSL, "certificate verify failed"))

    use_consumer(monkeypatch, RejectedOnce)
    renew_at_start(monkeypatch, renew)
    with shop.running(app, **login) as run:
        eventually(lambda: run.done() or "another broker accepts" in caplog.text)


def test_a_start_with_an_expired_certificate_names_it(shop, app, login, renew, monkeypatch):
    monkeypatch.setattr(Cluster.describe, "__defaults__", (1.0,))  # its timeout
    renew(seconds=-60)
    with (
        pytest.raises(ConfigurationError, match=r"alert.*certificate"),
        shop.running(app, **login) as run,
    ):
        eventually(run.done)


def test_a_waiting_dead_letter_shows_the_error_of_its_producer(
    shop, app, login, monkeypatch, caplog
):
    monkeypatch.setattr(
        "saferetry._worker.consumer.processing.partition._LONG_WAIT", 0, raising=False
    )
    monkeypatch.setattr("saferetry._worker.consumer.processing.dead_letters.REQUEST_TIMEOUT", 0.2)
    monkeypatch.setattr("saferetry._worker.runtime.status._WARNING_INTERVAL", 0.5)
    with closing(TcpProxy()) as proxy:
        proxy.target = shop.kafka.secure_address
        proxy.fault = lambda _number: "close"
        change_dead_letter_producer(monkeypatch, {"bootstrap.servers": proxy.address})
        shop.produce(["malformed", 2])
        expected = f"DeadLetterPendingError; the client's last error: sasl_ssl://{proxy.address}"
        with shop.running(app, **login):
            eventually(lambda: expected in caplog.text)
            status = app.status()
            assert status.live
            assert expected in "".join(status.problems)
            proxy.fault = lambda _number: None
            eventually(lambda: shop.effects == [2] and app.status().ready)


def test_the_start_waits_if_the_groups_consumer_gets_no_token(
    shop, app, login, monkeypatch, caplog
):
    consumers = []

    class Counted(Consumer):
        def __init__(self, settings):
            consumers.append(None)
            super().__init__(settings)

    def fail_for_first_consumer(_number):
        if len(consumers) == 1 and "waiting for Kafka" not in caplog.text:
            raise ConnectionError("client_secret=hunter2")

    use_consumer(monkeypatch, Counted)
    shop.produce([1])
    shop.consume(app, PATIENCE, **with_tokens(login, fail_for_first_consumer), log_level=6)
    assert shop.effects == [1]
    assert "waiting for Kafka: no token" in caplog.text
    assert "hunter2" not in caplog.text


def test_the_gauges_stay_while_the_token_service_is_down(shop, app, login, gauge, monkeypatch):
    monkeypatch.setattr("saferetry._worker.health.gauges._REST_RATIO", 0)
    is_down = threading.Event()
    seen = []

    def on_request(_number):
        if is_down.is_set():
            raise ConnectionError

    def watermark_reader(config, build=clients.watermark_reader):
        """Note the gauge after each sample, and let the second one get no token."""
        seen.append(gauge("dead_letters", topic=shop.name, state="waiting"))
        if len(seen) == 2:
            is_down.set()
        try:
            return build(config)
        finally:
            is_down.clear()

    monkeypatch.setattr(clients, "watermark_reader", watermark_reader)
    shop.produce(["malformed"])
    with shop.running(app, **with_tokens(login, on_request)):
        eventually(lambda: len(seen) >= 3)
    assert seen[1:3] == [1, 1]


def test_a_request_that_fails_for_its_login_does_not_end_the_worker(shop, app, login, monkeypatch):
    errors = [Message(error=FAILED_LOOKUP)]

    class Failing(Consumer):
        def poll(self, timeout):
            return errors.pop() if errors else super().poll(timeout)

    use_consumer(monkeypatch, Failing)
    shop.produce([1])
    shop.consume(app, **with_tokens(login, lambda _number: None))
    assert (shop.effects, errors) == ([1], [])
