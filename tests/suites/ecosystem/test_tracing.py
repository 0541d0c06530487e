"""OpenTelemetry's PyMongo instrumentation sees every attempt but never the idempotency key."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from opentelemetry.instrumentation.pymongo import PymongoInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from saferetry import App, MongoClient
from tests.suites.ecosystem.conftest import Shop
from tests.support import random_name

CARD = "4929-0000-1111-2222"


@pytest.fixture
def spans() -> Iterator[InMemorySpanExporter]:
    """Collect the spans of all clients created during the test."""
    spans = InMemorySpanExporter()
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    # The instrumentor is a singleton, whose listener would keep the first test's provider.
    PymongoInstrumentor()._commandtracer_instance = None
    PymongoInstrumentor().instrument(tracer_provider=provider)
    yield spans
    PymongoInstrumentor().uninstrument()
    provider.shutdown()


def traced_commands(spans: InMemorySpanExporter) -> list[tuple[str, bool]]:
    """Return the command name of each finished span and whether it succeeded."""
    return [
        (span.name.rpartition(".")[2], span.status.is_ok) for span in spans.get_finished_spans()
    ]


def test_each_attempt_has_a_span_and_no_span_contains_the_idempotency_key(
    shop: Shop, spans: InMemorySpanExporter
) -> None:
    with MongoClient[Any](shop.uri) as client:
        orders = client.get_default_database().orders

        @App(random_name("billing"), client).once(key="card")
        def pay(card: str) -> None:
            orders.insert_one({"item": "book", "card": card})

        shop.lose_replies("insert")
        orders.insert_one({"item": "book"})
        assert traced_commands(spans) == [("insert", False), ("insert", False), ("insert", True)]
        spans.clear()
        shop.lose_replies()
        pay(CARD)
        pay(CARD)
        attempts = [("commitTransaction", succeeded) for succeeded in (False, False, True)]
        # The second call only looks up the idempotency record.
        assert traced_commands(spans)[-5:] == [
            ("insert", True),
            *attempts,
            ("find", True),
        ]
    assert CARD not in "".join(span.to_json() for span in spans.get_finished_spans())
    assert shop.orders("item") == [["book"], ["book"]]
