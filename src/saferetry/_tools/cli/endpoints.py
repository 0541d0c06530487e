"""The HTTP endpoints of `saferetry run`: `/livez`, `/readyz` and `/metrics`."""

import re
import socket
import socketserver
import sys
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler

from saferetry import metrics
from saferetry._base.validation import extra
from saferetry._worker.runtime.status import Status
from saferetry.errors import ConfigurationError

_ADDRESS = re.compile(r"(?:\[(?P<ipv6>[\w:.%]+)\]|(?P<host>[\w.-]+)):(?P<port>\d{1,5})")
_MAX_PORT = 65_535
_SHUTDOWN_POLL_INTERVAL = 0.1  # seconds
_PLAIN_TEXT = "text/plain; charset=utf-8"


@contextmanager
def serve_endpoints(address: str, read_status: Callable[[], Status]) -> Iterator[str]:
    """Answer requests in background threads, and provide the URL.

    Args:
        address: "host:port". The system chooses a free port for 0.
        read_status: is called for each probe, in the request's thread.

    Raises:
        ConfigurationError: the address is invalid or cannot be bound.
    """
    match = _ADDRESS.fullmatch(address)
    if match is None or int(match["port"]) > _MAX_PORT:
        raise ConfigurationError(f"--http takes HOST:PORT, such as 127.0.0.1:8080, not {address!r}")
    try:
        server = _Server(match["ipv6"] or match["host"], int(match["port"]), read_status)
    except OSError as exc:
        raise ConfigurationError(f"--http cannot listen on {address}: {exc.strerror}") from exc
    with server:
        threading.Thread(
            target=server.serve_forever,
            args=[_SHUTDOWN_POLL_INTERVAL],
            name="saferetry-http",
            daemon=True,
        ).start()
        try:
            yield f"http://{address.rpartition(':')[0]}:{server.server_address[1]}"
        finally:
            server.shutdown()


def collect_metrics() -> None:
    """Add saferetry's metrics to those of `/metrics`, unless the application has done so.

    Raises:
        ConfigurationError: the extra `prometheus` is not installed.
    """
    with suppress(ValueError):  # the registry's refusal of a name that it has already
        metrics.to_prometheus()


# Not an `HTTPServer`, which looks its own name up in the DNS before it listens.
class _Server(socketserver.ThreadingTCPServer):
    allow_reuse_address = True
    daemon_threads = True

    def __init__(self, host: str, port: int, read_status: Callable[[], Status]) -> None:
        self.address_family = socket.AF_INET6 if ":" in host else socket.AF_INET
        self.read_status = read_status
        super().__init__((host, port), _Request)

    def handle_error(
        self, request: socket.socket | tuple[bytes, socket.socket], client_address: object
    ) -> None:
        """Ignore a client that has hung up, as a probe does at its timeout."""
        if not isinstance(sys.exception(), ConnectionError):
            super().handle_error(request, client_address)


class _Request(BaseHTTPRequestHandler):
    server: _Server
    timeout = 10  # seconds for which a silent client keeps its thread

    def do_GET(self) -> None:
        path = self.path.partition("?")[0]
        if path in ("/livez", "/readyz"):
            status = self.server.read_status()
            if status.live if path == "/livez" else status.ready:
                self._reply(HTTPStatus.OK, "ok")
            else:
                self._reply(HTTPStatus.SERVICE_UNAVAILABLE, "\n".join(status.problems))
        elif path == "/metrics":
            self._reply_with_metrics()
        else:
            self._reply(HTTPStatus.NOT_FOUND, "the paths are /livez, /readyz and /metrics")

    def do_HEAD(self) -> None:
        self.do_GET()

    def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - the base's name
        """Keep the probes out of the log."""

    def _reply_with_metrics(self) -> None:
        try:
            with extra("prometheus"):
                from prometheus_client import REGISTRY, exposition  # noqa: PLC0415 - optional
        except ConfigurationError as exc:
            self._reply(HTTPStatus.NOT_IMPLEMENTED, str(exc))
            return
        encode, content_type = exposition.choose_encoder(self.headers.get("Accept", ""))
        self._send(HTTPStatus.OK, encode(REGISTRY), content_type)

    def _reply(self, code: HTTPStatus, text: str) -> None:
        self._send(code, f"{text}\n".encode(), _PLAIN_TEXT)

    def _send(self, code: HTTPStatus, body: bytes, content_type: str) -> None:
        self.send_response(code)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)
