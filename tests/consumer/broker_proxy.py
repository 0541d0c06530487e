"""Proxies that lose or delay the answers of a single Kafka broker."""

from __future__ import annotations

import socket
import struct
import threading
import time
from contextlib import suppress
from typing import Self

from tests.support.broker import Broker

# The API keys of requests.
PRODUCE = 0
METADATA = 3
SYNC_GROUP = 14


class BrokerProxy:
    """A context manager that forwards requests. A subclass decides what becomes of each answer.

    Attributes:
        address: The proxy's "host:port", which also replaces the broker's in its answers.
    """

    def __init__(self, kafka: Broker) -> None:
        host, port = kafka.address.split(":")
        self._broker = (host, int(port))
        self._listener = socket.create_server(("127.0.0.1", 0))
        own_port = self._listener.getsockname()[1]
        self._advertised = host.encode() + struct.pack(">i", int(port))
        self._replacement = host.encode() + struct.pack(">i", own_port)
        self.address = f"127.0.0.1:{own_port}"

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
                if not answer or not self._passes(int.from_bytes(request[4:6])):
                    return
                client.sendall(answer.replace(self._advertised, self._replacement))

    def _passes(self, api_key: int) -> bool:
        """Return whether to send an answer on. If not, its connection is closed."""
        raise NotImplementedError


class LostAcknowledgement(BrokerProxy):
    """Closes the connection instead of answering the first Produce.

    Attributes:
        has_happened: Whether the acknowledgement has been lost.
    """

    has_happened = False

    def _passes(self, api_key: int) -> bool:
        if api_key != PRODUCE or self.has_happened:
            return True
        self.has_happened = True
        return False


class SlowAnswers(BrokerProxy):
    """Delays the answers to some kinds of request.

    Attributes:
        delayed: The API keys of the answers that it has delayed.
    """

    def __init__(self, kafka: Broker, api_keys: set[int], seconds: float) -> None:
        super().__init__(kafka)
        self._api_keys = api_keys
        self._seconds = seconds
        self.delayed: set[int] = set()

    def _passes(self, api_key: int) -> bool:
        if api_key in self._api_keys:
            self.delayed.add(api_key)
            time.sleep(self._seconds)
        return True


def _read_frame(connection: socket.socket) -> bytes:
    size = connection.recv(4, socket.MSG_WAITALL)
    return size and size + connection.recv(int.from_bytes(size), socket.MSG_WAITALL)
