"""What happens is counted by the real libraries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import CollectorRegistry

from saferetry import App, events, metrics
from saferetry.testing import MockClient
from tests.support import random_name


@pytest.fixture
def refund(monkeypatch: pytest.MonkeyPatch) -> Callable[[int], None]:
    """A handler that fails for 0; what listens to it is forgotten afterwards."""
    monkeypatch.setattr(events, "_listeners", set())
    client = MockClient()
    app = App("billing", client, database=random_name("shop"))

    @app.once(key="order_id")
    def refund(order_id: int) -> None:
        client.shop.refunds.insert_one({"euros": 5 / order_id})

    return refund


def deliver(refund: Callable[[int], None]) -> None:
    """Do one piece of work twice, and one that fails."""
    refund(7)
    refund(7)
    with pytest.raises(ZeroDivisionError):
        refund(0)


def test_prometheus_counts_each_kind_of_event_and_measures_records(
    refund: Callable[[int], None],
) -> None:
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    deliver(refund)
    handler = {"app": "billing", "handler": "refund"}
    for kind, error in (("done", ""), ("skipped", ""), ("failed", "ZeroDivisionError")):
        assert (
            registry.get_sample_value(
                "saferetry_events_total", {**handler, "kind": kind, "error": error}
            )
            == 1
        )
    assert registry.get_sample_value("saferetry_record_seconds_count", handler) == 1


def test_opentelemetry_gets_the_same(refund: Callable[[int], None]) -> None:
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    metrics.to_opentelemetry(provider.get_meter("test"))
    deliver(refund)
    data: Any = reader.get_metrics_data()
    found = {
        metric.name: metric.data.data_points
        for metric in data.resource_metrics[0].scope_metrics[0].metrics
    }
    assert sorted(point.attributes["kind"] for point in found["saferetry.events"]) == [
        "done",
        "failed",
        "skipped",
    ]
    (took,) = found["saferetry.record"]
    assert took.count == 1
    assert took.explicit_bounds[0] == 0.005
    provider.shutdown()
