"""A worker beside the real ddtrace, OpenTelemetry and Sentry, whose exporters reach only a stub.

`make test-kafka` installs the agents outside the path, where no other test can load them.
"""

from __future__ import annotations

import gzip
import json
import os
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support import PATIENCE, eventually
from tests.support.kafka_fixtures import shop
from tests.support.shop import consumer_settings

__all__ = ["shop"]

AGENTS = Path(sys.prefix, "agents")
SERVICE = Path(__file__).with_name("traced_service.py")
TRACE = "6950c0de00000000a3ce929d0e0e4736"
PARENT = "b7ad6b7169203331"


@dataclass
class Collector:
    """Accepts whatever an exporter sends."""

    address: str
    udp_port: int
    bodies: list[bytes] = field(default_factory=list)


@pytest.fixture
def collector() -> Iterator[Collector]:
    class Handler(BaseHTTPRequestHandler):
        def accept(self) -> None:
            body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
            is_compressed = self.headers.get("Content-Encoding") == "gzip"
            collector.bodies.append(gzip.decompress(body) if is_compressed else body)
            self.send_response(200)
            self.send_header("Content-Length", "2")
            self.end_headers()
            self.wfile.write(b"{}")

        do_GET = do_POST = do_PUT = accept  # noqa: N815

    with (
        ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server,
        socket.socket(type=socket.SOCK_DGRAM) as statsd,
    ):
        statsd.bind(("127.0.0.1", 0))
        collector = Collector(f"127.0.0.1:{server.server_port}", statsd.getsockname()[1])
        threading.Thread(target=server.serve_forever, args=(0.02,), daemon=True).start()
        yield collector
        server.shutdown()


def agent_settings(collector: Collector) -> dict[str, str]:
    """Return variables that turn propagation on, and everything off that would call elsewhere."""
    switched_off = (
        "DD_CRASHTRACKING_ENABLED",
        "DD_FEATURE_FLAGS_ENABLED",
        "DD_INSTRUMENTATION_TELEMETRY_ENABLED",
        "DD_REMOTE_CONFIGURATION_ENABLED",
        "DD_RUNTIME_METRICS_ENABLED",
        "DD_SYMBOL_DATABASE_UPLOAD_ENABLED",
        "DD_TRACE_STATS_COMPUTATION_ENABLED",
    )
    return {
        **dict.fromkeys(switched_off, "false"),
        "DD_TRACE_AGENT_URL": f"http://{collector.address}",
        "DD_DOGSTATSD_URL": f"udp://127.0.0.1:{collector.udp_port}",
        "DD_KAFKA_PROPAGATION_ENABLED": "true",
        "DD_TRACE_OTEL_ENABLED": "true",
        "OTEL_EXPORTER_OTLP_ENDPOINT": f"http://{collector.address}",
        "SENTRY_DSN": f"http://key@{collector.address}/1",
    }


@pytest.mark.apache_kafka
@pytest.mark.parametrize("order", ["agent-first", "agent-last"])
@pytest.mark.parametrize("agent", ["ddtrace", "opentelemetry", "sentry"])
def test_letters_and_the_outbox_are_delivered_and_one_trace_continues(
    shop, mongod, collector, agent, order
):
    assert AGENTS.is_dir(), "run `make test-kafka`, which installs the agents"
    if agent == "sentry":
        name, context = "sentry-trace", f"{TRACE}-{PARENT}-1"
    else:
        name, context = "traceparent", f"00-{TRACE}-{PARENT}-01"
    headers = {name: context.encode(), "tag": b"1"}
    shop.kafka.create_topic(f"{shop.name}.out")
    shop.kafka.produce(shop.name, b"bad", headers={name: b"\xff"})
    shop.kafka.produce(shop.name, b"bad", headers=headers)
    shop.kafka.produce(shop.name, b"good", headers=headers)
    # Nothing is inherited, so that no key or proxy of the machine's takes the spans elsewhere.
    environment = {
        **agent_settings(collector),
        "PYTHONPATH": os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), str(AGENTS)])),
        "MONGODB_URI": f"mongodb://127.0.0.1:{mongod.port}/{shop.db.name}?directConnection=true",
        "KAFKA_SETTINGS": json.dumps(consumer_settings(shop.kafka, {})),
    }

    command = [sys.executable, "-P", SERVICE, agent, order, shop.name]
    with subprocess.Popen(command, env=environment) as worker:
        try:
            eventually(lambda: worker.poll() is not None or len(shop.effects) == 2, 2 * PATIENCE)
            assert worker.poll() is None
            (published,) = shop.read(f"{shop.name}.out", 1)
        finally:
            worker.terminate()
    assert worker.returncode == 0

    assert shop.effects == [f"good {TRACE}", f"call {TRACE}"]
    for letter, original in zip(shop.dead_letters(2), [{name: b"\xff"}, headers], strict=True):
        kept = [header for header in letter.headers() if not header[0].startswith("saferetry-")]
        assert kept == list(original.items())
    assert [value for key, value in published.headers() if key == "tag"] == [b"1", b"2"]
    (sent,) = [value.decode() for key, value in published.headers() if key == name]
    trace, span = sent.removeprefix("00-").split("-")[:2]
    assert trace == TRACE
    assert span != PARENT
    # Both MessagePack and OTLP hold an ID as its bytes. MessagePack leaves out leading zeros.
    assert any(bytes.fromhex(span).lstrip(b"\0") in body for body in collector.bodies)
