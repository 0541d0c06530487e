"""The settings that each of saferetry's Kafka clients would get."""

import pytest

from saferetry._worker.kafka import clients
from saferetry._worker.kafka.config import KafkaConfig

SERVERS = {"bootstrap.servers": ""}  # so that a real client connects to nothing
CALLBACK = "a callback"


def ignore(*_):
    pass


BUILDERS = {
    "group_consumer": lambda config: clients.group_consumer(config, {"stats_cb": ignore}, ignore),
    "dead_letter_producer": clients.dead_letter_producer,
    "dead_letter_reader": clients.dead_letter_reader,
    "relay_producer": lambda config: clients.relay_producer(config, "relay", ignore),
    "receipt_reader": lambda config: clients.receipt_reader(config, "relay", ignore),
    "offsets_client": lambda config: clients.offsets_client(config.settings, "other"),
    "metadata_admin": lambda config: clients.metadata_admin(config.settings, ignore),
    "diagnostic_admin": lambda config: clients.diagnostic_admin(config.settings),
}


@pytest.fixture
def as_settings(monkeypatch):
    """Make the factory return the settings in place of the client."""
    for name in ("Consumer", "Producer", "AdminClient"):
        monkeypatch.setattr(clients, name, dict)


def effective(role, settings):
    built = BUILDERS[role](KafkaConfig("shop", {**SERVERS, **settings}))
    return {name: CALLBACK if callable(value) else value for name, value in built.items()}
