"""Metrics export, tested against the real Prometheus and OpenTelemetry libraries."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import CollectorRegistry

from saferetry import App, events, metrics
from saferetry.testing import MockClient, feed
from tests.support import random_name
from tests.tools.cli.shop_commands import async_app

__all__ = ["async_app"]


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


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 50}, {"batch": True}], ids=str)
@pytest.mark.parametrize("fallback", [{"dead_letters": "dead"}, {"on_failure": lambda _: None}])
def test_both_count_each_message_of_a_topic_once(monkeypatch, options, fallback) -> None:
    monkeypatch.setattr(events, "_listeners", set())
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    metrics.to_opentelemetry(provider.get_meter("test"))
    client = MockClient()
    app = App("billing", client, database=random_name("shop"))

    @app.once(key="number")
    def book(number: int) -> None:
        client.shop.usage.insert_one({"share": 1 / number})

    @app.topic("usage", key=lambda each: each.value().decode(), same=(), **options, **fallback)
    def on_usage(given) -> None:
        for message in given if options.get("batch") else [given]:
            book(int(message.value()))

    feed(app, "usage", *(b"%d" % number for number in [*range(1, 21), 0, 7, 8, *range(21, 31)]))
    book(99)

    expected = {"done": 30, "skipped": 2, "failed": 1}
    labels = {"app": "billing", "topic": "usage"}
    (family,) = [each for each in registry.collect() if each.name == "saferetry_messages"]
    totals = [each for each in family.samples if each.name == "saferetry_messages_total"]
    assert {each.labels["kind"]: each.value for each in totals} == expected
    assert all(labels.items() <= each.labels.items() for each in totals)
    data: Any = reader.get_metrics_data()
    exported = {metric.name: metric for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    points = exported["saferetry.messages"].data.data_points
    assert {point.attributes["kind"]: point.value for point in points} == expected
    provider.shutdown()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["sync", "async"])
def test_a_worker_counts_the_messages_of_its_batches(shop, monkeypatch, request, kind) -> None:
    monkeypatch.setattr(events, "_listeners", set())
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    app = shop.app() if kind == "sync" else request.getfixturevalue("async_app")

    def add(message) -> None:
        app.client[shop.db.name].effects.insert_one({"value": int(message.value())})

    async def add_async(message) -> None:
        await app.client[shop.db.name].effects.insert_one({"value": int(message.value())})

    keys = {"key": lambda message: message.value().decode(), "same": ()}
    subscribe = app.topic(shop.name, max_batch_size=50, dead_letters=shop.dead, **keys)
    subscribe(add if kind == "sync" else add_async)
    shop.produce([*range(100), "one hundred", 7, 8, *range(100, 135)])
    shop.consume(app)

    labels = {"app": shop.name, "topic": shop.name}
    for outcome, count in ("done", 135), ("skipped", 2), ("failed", 1):
        total = registry.get_sample_value("saferetry_messages_total", {**labels, "kind": outcome})
        assert total == count


def test_both_measure_the_waits_for_each_collection(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(events, "_listeners", set())
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    reader = InMemoryMetricReader()
    provider = MeterProvider([reader])
    metrics.to_opentelemetry(provider.get_meter("test"))
    for collection, seconds in (("shop.stock", 0.5), ("shop.stock", 2.0), ("shop.totals", 1.0)):
        events.emit("contended", app="shop", handler="sell", seconds=seconds, collection=collection)

    labels = {"app": "shop", "handler": "sell", "collection": "shop.stock"}
    assert registry.get_sample_value("saferetry_contention_seconds_count", labels) == 2
    assert registry.get_sample_value("saferetry_contention_seconds_sum", labels) == 2.5
    data: Any = reader.get_metrics_data()
    exported = {metric.name: metric for metric in data.resource_metrics[0].scope_metrics[0].metrics}
    stock, totals = exported["saferetry.contention"].data.data_points
    assert (stock.attributes, stock.count, stock.sum) == (labels, 2, 2.5)
    assert totals.attributes["collection"] == "shop.totals"
    provider.shutdown()
