"""What ordinary Kafka producers do to a topic: they abort transactions, and retry lost requests."""

from __future__ import annotations

import socket
import struct
import threading
from contextlib import suppress
from typing import Self

from confluent_kafka import Producer

from tests.support import random_name
from tests.support.broker import Broker

_TIMEOUT = 120.0  # seconds
_PRODUCE = struct.pack(">h", 0)  # the request's API key


def abort_then_commit(kafka: Broker, topic: str, aborted: bytes, committed: bytes) -> None:
    """Write two messages to the log, each in a transaction, and abort the first."""
    settings = {"bootstrap.servers": kafka.address, "transactional.id": random_name("producer")}
    producer = Producer({**settings, "log_level": 0})
    producer.init_transactions(_TIMEOUT)
    for value, end in (
        (aborted, producer.abort_transaction),
        (committed, producer.commit_transaction),
    ):
        producer.begin_transaction()
        producer.produce(topic, value, key=b"alice")
        assert producer.flush(_TIMEOUT) == 0  # or the abort would only discard it locally
        end(_TIMEOUT)


def produce_with_a_retry(kafka: Broker, topic: str, value: bytes, *, idempotent: bool) -> None:
    """Produce one message, whose first acknowledgement is lost."""
    with LostAcknowledgement(kafka) as proxy:
        settings = {"bootstrap.servers": proxy.address, "enable.idempotence": idempotent}
        producer = Producer({**settings, "log_level": 0})
        producer.produce(topic, value)
        assert producer.flush(_TIMEOUT) == 0
        assert proxy.has_happened


class LostAcknowledgement:
    """A proxy for a single broker. It closes the connection instead of answering the first Produce.

    Attributes:
        address: The proxy's "host:port", which also replaces the broker's in its answers.
        has_happened: Whether the acknowledgement has been lost.
    """

    def __init__(self, kafka: Broker) -> None:
        host, port = kafka.address.split(":")
        self._broker = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        own_port = self._listener.getsockname()[1]
        self._advertised = host.encode() + struct.pack(">i", int(port))
        self._replacement = host.encode() + struct.pack(">i", own_port)
        self.address = f"127.0.0.1:{own_port}"
        self.has_happened = False

    def __enter__(self) -> Self:
        threading.Thread(target=self._accept, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        with self._listener, suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                threading.Thread(target=self._forward, args=[client], daemon=True).start()

    def _forward(self, client: socket.socket) -> None:
        """Pass on one request at a time, which is also how a broker serves a connection."""
        with suppress(OSError), client, socket.create_connection(self._broker) as broker:
            while request := _read_frame(client):
                broker.sendall(request)
                answer = _read_frame(broker)
                if not answer:
                    return
                if request[4:6] == _PRODUCE and not self.has_happened:
                    self.has_happened = True
                    return
                client.sendall(answer.replace(self._advertised, self._replacement))


def _read_frame(connection: socket.socket) -> bytes:
    size = connection.recv(4, socket.MSG_WAITALL)
    return size and size + connection.recv(int.from_bytes(size), socket.MSG_WAITALL)
