"""OpenTelemetry's instrumentation of PyMongo sees each attempt, and nothing of what a record is about."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from opentelemetry.instrumentation.pymongo import PymongoInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from saferetry import App, MongoClient
from tests.ecosystem.conftest import Shop
from tests.support import random_name

CARD = "4929-0000-1111-2222"


@pytest.fixture
def spans() -> Iterator[InMemorySpanExporter]:
    """What is exported of all clients that are made meanwhile."""
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))
    PymongoInstrumentor().instrument(tracer_provider=provider)
    yield spans
    PymongoInstrumentor().uninstrument()
    provider.shutdown()


def told(spans: InMemorySpanExporter) -> list[tuple[str, bool]]:
    """Return each command, and whether it went well."""
    return [
        (span.name.rpartition(".")[2], span.status.is_ok) for span in spans.get_finished_spans()
    ]


def test_each_attempt_is_a_span_and_none_shows_the_key(
    shop: Shop, spans: InMemorySpanExporter
) -> None:
    with MongoClient[Any](shop.uri) as client:
        orders = client.get_default_database().orders

        @App(random_name("billing"), client).once(key="card")
        def pay(card: str) -> None:
            orders.insert_one({"item": "book", "card": card})

        shop.lose("insert")
        orders.insert_one({"item": "book"})
        assert told(spans) == [("insert", False), ("insert", False), ("insert", True)]
        spans.clear()
        shop.lose()
        pay(CARD)
        pay(CARD)
        attempts = [("commitTransaction", went_well) for went_well in (False, False, True)]
        assert told(spans)[-5:] == [
            ("insert", True),
            *attempts,
            ("find", True),
        ]  # the second call only looks it up
    assert CARD not in "".join(span.to_json() for span in spans.get_finished_spans())
    assert shop.orders("item") == [["book"], ["book"]]
