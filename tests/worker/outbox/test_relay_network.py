"""The relay's transactions when the network delivers a commit late, or drops every connection."""

import socket
import struct
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest
from confluent_kafka import KafkaError

from saferetry._worker.kafka import clients
from tests.support import eventually
from tests.support.broker import Broker
from tests.support.clock import shorten_backoff
from tests.support.kraft import KraftCluster
from tests.worker.outbox.publisher import TIMEOUT, Publisher

pytestmark = [pytest.mark.apache_kafka, pytest.mark.timeout(300)]
END_TXN = 26  # the request's API key


class DelayingProxy:
    """Forwards to a broker. It can keep an EndTxn request, and drop the client's connection."""

    def __init__(self):
        self.target = None
        self.is_armed = False
        self.held = []
        self._clients = []
        self._is_down = False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self):
        self._listener.shutdown(socket.SHUT_RDWR)
        self._listener.close()

    def deliver(self):
        """Send the requests that were kept, and wait for the broker's answers."""
        while self.held:
            with socket.create_connection(self.target, TIMEOUT) as broker:
                broker.sendall(self.held.pop())
                assert broker.recv(1)

    @contextmanager
    def outage(self):
        """Drop all connections, and each new one."""
        self._is_down = True
        try:
            for client in self._clients:
                with suppress(OSError):
                    client.shutdown(socket.SHUT_RDWR)
            yield
        finally:
            self._is_down = False

    def _accept(self):
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self._clients.append(client)
                if self._is_down:
                    client.close()
                    continue
                threading.Thread(target=self._send_requests, args=[client], daemon=True).start()

    def _send_requests(self, client):
        with suppress(OSError), client, socket.create_connection(self.target) as broker:
            threading.Thread(target=self._send_answers, args=[broker, client], daemon=True).start()
            while size := client.recv(4, socket.MSG_WAITALL):
                body = client.recv(int.from_bytes(size), socket.MSG_WAITALL)
                if self.is_armed and body.startswith(struct.pack(">h", END_TXN)):
                    self.is_armed = False
                    self.held.append(size + body)
                    break
                broker.sendall(size + body)
            broker.shutdown(socket.SHUT_RDWR)
            client.shutdown(socket.SHUT_RDWR)

    def _send_answers(self, broker, client):
        with suppress(OSError):
            while data := broker.recv(65_536):
                client.sendall(data)


@pytest.fixture(scope="module")
def proxied_kafka():
    with ExitStack() as stack:
        proxy = DelayingProxy()
        stack.callback(proxy.close)
        cluster = KraftCluster(1, {"advertised.listeners": f"PLAINTEXT://{proxy.address}"})
        host, port = cluster.address.split(":")
        proxy.target = (host, int(port))
        yield stack.enter_context(Broker(cluster)), proxy


@pytest.mark.parametrize("settings", [{}, {"retry.backoff.ms": 1, "retry.backoff.max.ms": 1}])
def test_a_late_commit_does_not_end_the_next_transaction(
    open_shop, proxied_kafka, monkeypatch, settings
):
    broker, proxy = proxied_kafka
    has_failed = threading.Event()

    class InterruptedProducer(clients.Producer):
        def send_offsets_to_transaction(self, *args):
            if proxy.held:  # it would commit the messages without their receipt
                proxy.deliver()
                has_failed.set()
                raise ConnectionError
            super().send_offsets_to_transaction(*args)

    monkeypatch.setattr(clients, "Producer", InterruptedProducer)
    shorten_backoff(monkeypatch, 0.1, "RELAY")
    publisher = Publisher(open_shop(broker))
    with publisher.relay(**settings):
        proxy.is_armed = True
        for value in "ab":
            publisher.publish(value)
            publisher.wait_until_sent()
    assert has_failed.is_set()
    assert publisher.received() == list("ab")


def test_quick_commits_share_one_producer(open_shop, proxied_kafka, monkeypatch):
    epochs = []

    class CountingProducer(clients.Producer):
        def begin_transaction(self):
            if self not in epochs:
                epochs.append(self)
            super().begin_transaction()

    monkeypatch.setattr(clients, "Producer", CountingProducer)
    monkeypatch.setattr("saferetry._worker.outbox.relay.producer._SHORTEST_RESEND", TIMEOUT)
    publisher = Publisher(open_shop(proxied_kafka[0]))
    with publisher.relay():
        for value in "abc":
            publisher.publish(value)
            publisher.wait_until_sent()
    assert len(epochs) == 1


def test_the_producer_outlasts_an_outage_of_all_brokers(open_shop, proxied_kafka, monkeypatch):
    broker, proxy = proxied_kafka
    errors, receipts = [], []

    class CountingProducer(clients.Producer):
        def send_offsets_to_transaction(self, *args):
            receipts.append(self)
            super().send_offsets_to_transaction(*args)

    def has_seen_the_outage():
        return any(e.code() == KafkaError._ALL_BROKERS_DOWN for e in errors)

    def relay_producer(config, kafka_id, _on_error):
        return original(config, kafka_id, errors.append)

    original = clients.relay_producer
    monkeypatch.setattr(clients, "relay_producer", relay_producer)
    monkeypatch.setattr(clients, "Producer", CountingProducer)
    monkeypatch.setattr("saferetry._worker.outbox.relay.producer._SHORTEST_RESEND", TIMEOUT)
    publisher = Publisher(open_shop(broker))
    with publisher.relay():
        publisher.publish("a")
        publisher.wait_until_sent()
        errors.clear()
        with proxy.outage():
            publisher.publish("b")
            eventually(has_seen_the_outage, TIMEOUT)
        publisher.wait_until_sent()
    assert publisher.received() == list("ab")
    assert len(set(receipts)) == 1, "the transaction was aborted"
