"""OpenTelemetry's PyMongo instrumentation sees every attempt but never the idempotency key."""

from __future__ import annotations

from typing import Any

from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from saferetry import App, MongoClient
from tests.suites.ecosystem.conftest import Shop
from tests.suites.ecosystem.tracing import spans, traced_commands
from tests.support import random_name

__all__ = ["spans"]


CARD = "4929-0000-1111-2222"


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
