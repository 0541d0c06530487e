"""Kafka clients are closed explicitly, in threads of their own. No server is needed."""

import threading

import pytest

from saferetry._worker.kafka import clients, cluster
from saferetry._worker.kafka.closing import SharedClient
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.outbox.relay.producer import TransactionalProducer
from saferetry.errors import SafeRetryError
from tests.support import PATIENCE, eventually

NO_BROKERS = {"bootstrap.servers": "", "log_level": 0}


def test_a_failed_lookup_does_not_wait_for_its_client_to_close(monkeypatch):
    may_close, closed_in = threading.Event(), []

    class SlowAdmin(clients.AdminClient):
        def __exit__(self, *arguments):
            may_close.wait(PATIENCE)
            super().__exit__(*arguments)
            closed_in.append(threading.current_thread())

    monkeypatch.setattr(clients, "AdminClient", SlowAdmin)
    with pytest.raises(SafeRetryError, match="cannot reach Kafka") as failure:
        cluster.Cluster(NO_BROKERS, ["orders"]).describe(0.1)
    assert not closed_in
    may_close.set()
    eventually(lambda: closed_in)
    assert closed_in != [threading.current_thread()]
    assert failure.traceback  # which still refers to the client


def test_a_client_in_use_is_closed_by_its_last_user():
    is_closed = threading.Event()
    client = SharedClient(is_closed.set)
    with client.using():
        client.close()
        assert not is_closed.is_set()
        with pytest.raises(SafeRetryError, match="closed"), client.using():
            pass
    assert is_closed.wait(PATIENCE)


def test_the_relay_closes_its_clients_although_they_are_still_referred_to(monkeypatch):
    closed = []

    def recording(base):
        class Recording(base):
            def close(self):
                super().close()
                closed.append(base)

        return Recording

    expected = {clients.Producer, clients.Consumer}
    for base in expected:
        monkeypatch.setattr(clients, base.__name__, recording(base))
    producer = TransactionalProducer(KafkaConfig("shop", NO_BROKERS), "relay", lambda _: None)
    producer.close()
    eventually(lambda: set(closed) == expected)
