"""Metrics export, tested against the real Prometheus and OpenTelemetry libraries."""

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
    """A handler that fails for order 0. Event listeners are removed after the test."""
    monkeypatch.setattr(events, "_listeners", set())
    client = MockClient()
    app = App("billing", client, database=random_name("shop"))

    @app.once(key="order_id")
    def refund(order_id: int) -> None:
        client.shop.refunds.insert_one({"euros": 5 / order_id})

    return refund


def deliver(refund: Callable[[int], None]) -> None:
    """Make one successful call, one duplicate and one failing call."""
    refund(7)
    refund(7)
    with pytest.raises(ZeroDivisionError):
        refund(0)


def test_prometheus_counts_events_by_kind_and_measures_call_duration(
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


def test_opentelemetry_counts_events_by_kind_and_measures_call_duration(
    refund: Callable[[int], None],
) -> None:
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    metrics.to_opentelemetry(provider.get_meter("test"))
    deliver(refund)
    data: Any = reader.get_metrics_data()
    points = {
        metric.name: metric.data.data_points
        for metric in data.resource_metrics[0].scope_metrics[0].metrics
    }
    assert sorted(point.attributes["kind"] for point in points["saferetry.events"]) == [
        "done",
        "failed",
        "skipped",
    ]
    (duration,) = points["saferetry.record"]
    assert duration.count == 1
    assert duration.explicit_bounds[0] == 0.005
    provider.shutdown()
