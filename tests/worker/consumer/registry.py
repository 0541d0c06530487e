"""A stand-in for Confluent's Schema Registry, on loopback. It can fail and hang."""

from __future__ import annotations

import json
import ssl
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.parse import urlsplit
from uuid import UUID

import pytest
from confluent_kafka.schema_registry import SchemaRegistryClient

from tests.support import eventually

FIELDS = [{"name": "id", "type": "string"}, {"name": "cents", "type": "long"}]
ORDER_SCHEMA = json.dumps({"type": "record", "name": "Order", "fields": FIELDS})

DISCONNECT = (0, "")
HANG = (-1, "")
UNAVAILABLE = (503, "<html>")
UNAUTHORIZED = (401, '{"error_code": 40101, "message": "Unauthorized"}')


@dataclass
class Registry:
    """Numbers its schemas from 1, and knows of no subjects.

    Attributes:
        fault: The status and body of every reply, `DISCONNECT`, or `HANG` until it is changed.
        faulty_path: If given, only the requests whose path contains it meet the fault.
        faults_met: How many requests have met a fault.
    """

    url: str = ""
    schemas: list[dict[str, object]] = field(default_factory=list)
    fault: tuple[int, str] | None = None
    faulty_path: str = ""
    faults_met: int = 0

    def connect(self, client: Any = SchemaRegistryClient, **settings: object) -> Any:
        """Return a new client, which has nothing cached and does not retry."""
        return client({"url": self.url, "max.retries": 0, **settings})

    def reply(self, path: str, body: bytes) -> tuple[int, str]:
        if (fault := self.fault) and self.faulty_path in path:
            self.faults_met += 1
            if fault != HANG:
                return fault
            eventually(lambda: self.fault != HANG, 300)
        if body:
            schema = json.loads(body)
            if schema not in self.schemas and path.endswith("/versions"):
                self.schemas.append(schema)
            if schema in self.schemas:
                number = self.schemas.index(schema) + 1
                return 200, json.dumps({"id": number, "guid": str(UUID(int=number)), **schema})
        for number, schema in enumerate(self.schemas, 1):
            if path in (f"/schemas/ids/{number}", f"/schemas/guids/{UUID(int=number)}"):
                return 200, json.dumps(schema)
        code = 40403 if body or path.startswith("/schemas/") else 404
        return 404, json.dumps({"error_code": code, "message": "not found"})


@contextmanager
def serve_registry(tls: ssl.SSLContext | None = None) -> Iterator[Registry]:
    registry = Registry()

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            request = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            status, body = registry.reply(urlsplit(self.path).path, request)
            if status:
                with suppress(ConnectionError):  # the client has timed out
                    self.send_response(status)
                    self.end_headers()
                    self.wfile.write(body.encode())

        def do_POST(self) -> None:
            self.do_GET()

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        registry.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        try:
            yield registry
        finally:
            registry.fault = None
            server.shutdown()


@pytest.fixture
def registry() -> Iterator[Registry]:
    with serve_registry() as served:
        yield served
