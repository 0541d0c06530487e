"""Which of librdkafka's errors add up to a rejected login. The texts are those of release 2.16."""

from concurrent.futures import ThreadPoolExecutor
from itertools import pairwise

import pytest
from confluent_kafka import KafkaError

from saferetry import App, MongoClient
from saferetry._base import clock
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.logins import KafkaLogins
from saferetry._worker.outbox.relay.producer import check_settings
from tests.support import eventually
from tests.tools.cli.project import NO_KAFKA, NO_MONGODB

AUTHENTICATION, SSL = KafkaError._AUTHENTICATION, KafkaError._SSL
NO_TOKEN = "Failed to acquire SASL OAUTHBEARER token: "
HANDSHAKE = "SSL handshake failed: SSL routines::"
WRONG_PASSWORD = KafkaError(AUTHENTICATION, "SASL authentication error: invalid credentials")


def fail(_config):
    raise ConnectionError


OAUTH = {
    "bootstrap.servers": NO_KAFKA,
    "security.protocol": "SASL_PLAINTEXT",
    "sasl.mechanism": "OAUTHBEARER",
    "oauth_cb": fail,
}


def seconds_rejected(error, *pauses):
    logins = KafkaLogins("shop")
    report = logins.observe({})["error_cb"]
    for pause in pauses:
        report(error)
        clock.sleep(pause)
    return [round(each.seconds) for each in logins.rejections()]


@pytest.mark.usefixtures("driven_clock")
@pytest.mark.parametrize(
    ("code", "text", "counts"),
    [
        (AUTHENTICATION, WRONG_PASSWORD.str(), True),
        (AUTHENTICATION, NO_TOKEN + '{"error": "invalid_client"}', True),
        (AUTHENTICATION, NO_TOKEN + '{"error": "invalid_scope"}', True),
        (AUTHENTICATION, NO_TOKEN + "Service Unavailable", False),
        (AUTHENTICATION, "SASL mechanism handshake failed: Local: Broker transport failure", False),
        (SSL, "SSL handshake failed: certificate verify failed", True),
        (SSL, HANDSHAKE + "ssl/tls alert handshake failure: SSL alert number 40", True),
        (SSL, HANDSHAKE + "tlsv1 alert internal error: SSL alert number 80", False),
        (SSL, HANDSHAKE + "tlsv1 alert user cancelled: SSL alert number 90", False),
        (SSL, "SSL handshake failed: unexpected eof while reading", False),
        (KafkaError._TRANSPORT, "Connection refused", False),
    ],
)
def test_only_a_refusal_counts(code, text, counts):
    assert seconds_rejected(KafkaError(code, text), 30, 30, 0) == ([60] if counts else [])


@pytest.mark.usefixtures("driven_clock")
@pytest.mark.parametrize("pauses", [(1,), (1, 1), (30, 30, 60), (60, 60, 0)])
def test_rejections_that_are_brief_or_over_do_not_count(pauses):
    assert seconds_rejected(WRONG_PASSWORD, *pauses) == []


@pytest.mark.usefixtures("driven_clock")
def test_an_expired_token_is_not_a_wrong_one_while_its_service_is_down():
    logins = KafkaLogins("shop")
    settings = logins.observe(OAUTH)
    for _ in range(20):
        with pytest.raises(ConnectionError):
            settings["oauth_cb"]("")
        clock.sleep(5)
        settings["error_cb"](WRONG_PASSWORD)
        clock.sleep(5)
        settings["error_cb"](WRONG_PASSWORD)
        assert logins.rejections() == []


@pytest.mark.usefixtures("driven_clock")
def test_rejections_count_only_since_a_broker_last_accepted_a_new_client(caplog):
    probes = []

    def is_accepted():
        probes.append(clock.monotonic())
        return len(probes) <= 10

    logins = KafkaLogins("shop", is_accepted)
    report = logins.observe({})["error_cb"]
    while not (found := logins.rejections()):
        clock.sleep(1)
        report(WRONG_PASSWORD)
    assert len(probes) == 11
    assert min(later - earlier for earlier, later in pairwise(probes)) >= 10
    assert found[0].first > probes[9]
    assert caplog.text.count("another broker accepts") == 1


def test_an_app_that_only_publishes_starts_without_a_token():
    requests = []
    check_settings(KafkaConfig("shop", {**OAUTH, "oauth_cb": requests.append}))
    assert requests == []


@pytest.mark.server  # for its duration: confluent-kafka waits 10 s for a first token
def test_a_consumer_waits_at_its_start_for_the_token_service(caplog):
    with MongoClient(NO_MONGODB) as client, ThreadPoolExecutor(1) as pool:
        app = App("shop", client)
        app.topic("orders")(lambda message: None)
        run = pool.submit(app.run, OAUTH)
        try:
            eventually(lambda: run.done() or "waiting for Kafka: no token" in str(app.status()))
            assert (app.status().live, app.status().ready) == (True, False)
        finally:
            app.stop()
    run.result()
    assert "oauth_cb has raised ConnectionError" in caplog.text


@pytest.mark.usefixtures("driven_clock")
@pytest.mark.parametrize(
    ("alert", "counts"),
    [
        ("ssl/tls alert certificate unknown", True),
        ("ssl/tls alert bad certificate", True),
        ("tlsv13 alert certificate required", True),
        ("tlsv1 alert unknown ca", True),
        ("tlsv1 alert internal error", False),
    ],
)
def test_an_alert_after_the_handshake_counts_if_it_concerns_the_certificate(alert, counts):
    error = KafkaError(KafkaError._TRANSPORT, f"Receive failed: SSL routines::{alert}")
    assert seconds_rejected(error, 30, 30, 0) == ([60] if counts else [])
