"""A proxy on 127.0.0.1 that fails whole connections, and so also works for TLS."""

import socket
import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Literal


class TcpProxy:
    """Forwards connections until it is closed.

    Attributes:
        address: Its own "host:port".
        target: That of the server.
        connections: How many it has accepted.
        fault: Gets each connection's number, and says whether to close it or never to answer it.
    """

    def __init__(self) -> None:
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.target = ""
        self.connections = 0
        self.fault: Callable[[int], Literal["close", "ignore"] | None] = lambda _number: None
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        """Accept no more connections."""
        with self._listener, suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                client, _ = self._listener.accept()
                self.connections += 1
                fault = self.fault(self.connections)
                threading.Thread(target=self._serve, args=[client, fault], daemon=True).start()

    def _serve(self, client: socket.socket, fault: str | None) -> None:
        with suppress(OSError), client:
            while fault == "ignore" and client.recv(65_536):
                pass
            if fault is None:
                host, port = self.target.split(":")
                with socket.create_connection((host, int(port))) as server:
                    self._forward(client, server)

    def _forward(self, client: socket.socket, server: socket.socket) -> None:
        answers = threading.Thread(target=_copy, args=[server, client], daemon=True)
        answers.start()
        _copy(client, server)
        answers.join()


def _copy(source: socket.socket, sink: socket.socket) -> None:
    with suppress(OSError):
        while data := source.recv(65_536):
            sink.sendall(data)
    with suppress(OSError):
        sink.shutdown(socket.SHUT_RDWR)
