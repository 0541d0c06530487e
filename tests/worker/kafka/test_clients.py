"""The settings that each of saferetry's Kafka clients gets. No server is needed."""

import logging

import pytest

from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig
from saferetry.errors import ConfigurationError
from tests.worker.kafka.client_settings import BUILDERS, CALLBACK, SERVERS, as_settings, effective

__all__ = ["as_settings"]


BASE = {**SERVERS, "group.id": "shop"}


DEFAULTS = {
    "group_consumer": {
        "check.crcs": True,
        "fetch.queue.backoff.ms": 50,
        "queued.max.messages.kbytes": 2048,
        "queued.min.messages": 2000,
        "logger": logging.getLogger("librdkafka"),
    },
    "dead_letter_producer": {
        "log_level": 2,
        "message.max.bytes": 1_000_000_000,
        "compression.type": "gzip",
    },
    "dead_letter_reader": {
        "check.crcs": True,
        "fetch.queue.backoff.ms": 50,
        "queued.max.messages.kbytes": 2048,
        "queued.min.messages": 2000,
    },
    "relay_producer": {"log_level": 2},
    "receipt_reader": {"log_level": 2, "check.crcs": True},
}
OVERRIDES = {
    "group_consumer": {
        "auto.offset.reset": "error",
        "enable.auto.commit": False,
        "enable.auto.offset.store": False,
        "enable.partition.eof": True,
        "partition.assignment.strategy": "cooperative-sticky",
        "stats_cb": CALLBACK,
        "on_commit": CALLBACK,
    },
    "dead_letter_producer": {"acks": "all", "message.timeout.ms": 0, "batch.num.messages": 1},
    "dead_letter_reader": {
        "allow.auto.create.topics": False,
        "auto.offset.reset": "earliest",
        "enable.auto.commit": False,
        "enable.partition.eof": True,
    },
    "relay_producer": {
        "acks": "all",
        "enable.idempotence": True,
        "delivery.report.only.error": False,
        "retry.backoff.ms": 500,
        "retry.backoff.max.ms": 1_000,
        "message.timeout.ms": 15_000,
        "transaction.timeout.ms": 30_000,
        "metadata.recovery.strategy": "none",
        "transactional.id": "relay",
        "error_cb": CALLBACK,
    },
    "receipt_reader": {
        "group.id": "relay",
        "isolation.level": "read_committed",
        "allow.auto.create.topics": False,
        "auto.offset.reset": "error",
        "enable.partition.eof": True,
        "fetch.wait.max.ms": 10,
        "queued.min.messages": 1,
        "fetch.queue.backoff.ms": 1,
        "socket.timeout.ms": 10_000,
        "enable.auto.commit": False,
        "error_cb": CALLBACK,
    },
    "offsets_client": {"group.id": "other"},
    "metadata_admin": {"log_level": 0, "allow.auto.create.topics": False, "error_cb": CALLBACK},
    "diagnostic_admin": {},
}
GROUP_CALLBACKS = ["on_commit", "stats_cb", "statistics.interval.ms"]
ALIASES = ["request.required.acks", "delivery.timeout.ms", "topic.acks", "topic.message.timeout.ms"]
UNFIT_FOR_RELAY = [
    "socket.timeout.ms",
    "retries",
    "message.send.max.retries",
    "max.in.flight",
    "max.in.flight.requests.per.connection",
    "queue.buffering.max.messages",
    "queue.buffering.max.kbytes",
    "linger.ms",
    "queue.buffering.max.ms",
    "group.instance.id",
    "on_delivery",
]
IGNORED = {
    "dead_letter_producer": [
        *GROUP_CALLBACKS,
        *ALIASES,
        "delivery.report.only.error",
        "transactional.id",
    ],
    "relay_producer": [*GROUP_CALLBACKS, *ALIASES, *UNFIT_FOR_RELAY],
    "receipt_reader": [*GROUP_CALLBACKS, *ALIASES, *UNFIT_FOR_RELAY, "transactional.id", "acks"],
    "metadata_admin": GROUP_CALLBACKS,
}


@pytest.mark.parametrize("role", BUILDERS)
def test_each_role_adds_its_settings_to_the_users(as_settings, role):
    login = {"sasl.username": "ann"}
    assert effective(role, login) == {**BASE, **login, **DEFAULTS.get(role, {}), **OVERRIDES[role]}


@pytest.mark.parametrize("role", BUILDERS)
def test_the_user_can_change_a_default_but_no_override(as_settings, role):
    defaults = dict.fromkeys(DEFAULTS.get(role, ()), "latest")
    overrides = dict.fromkeys(OVERRIDES[role].keys() - {"group.id"}, "latest")
    assert effective(role, defaults | overrides) == {**BASE, **defaults, **OVERRIDES[role]}


@pytest.mark.parametrize("role", IGNORED)
def test_settings_that_would_defeat_a_role_are_left_out(as_settings, role):
    assert effective(role, dict.fromkeys(IGNORED[role], 1)) == effective(role, {})


def test_the_new_group_protocol_gets_no_assignment_strategy(as_settings):
    settings = effective("group_consumer", {"group.protocol": "consumer"})
    assert "partition.assignment.strategy" not in settings


def test_the_users_callback_runs_after_saferetrys(as_settings):
    calls = []
    settings = {"error_cb": lambda error: calls.append(("user", error))}
    built = clients.metadata_admin(settings, lambda error: calls.append(("own", error)))
    built["error_cb"]("down")
    assert calls == [("own", "down"), ("user", "down")]


@pytest.mark.parametrize(
    "role", ["group_consumer", "relay_producer", "receipt_reader", "metadata_admin"]
)
def test_an_unknown_setting_is_named(role):
    with pytest.raises(ConfigurationError, match=r"invalid Kafka settings: .*no\.such"):
        BUILDERS[role](KafkaConfig("shop", {**SERVERS, "no.such": 1}))


def test_an_unknown_offset_reset_is_refused():
    with pytest.raises(ConfigurationError, match="earliest, latest or error, not 'first'"):
        KafkaConfig("shop", {**SERVERS, "auto.offset.reset": "first"})


def test_librdkafka_that_can_skip_a_message_is_refused(monkeypatch):
    monkeypatch.setattr(clients, "libversion", lambda: ("2.13.0", 0x020D00FF))
    with pytest.raises(ConfigurationError, match="2.13.0 can skip.*install confluent-kafka 2.13.2"):
        effective("group_consumer", {})
