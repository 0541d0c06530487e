"""Spans, the lag gauge, and the backoff of a paused partition."""

from __future__ import annotations

import asyncio
import threading
from types import SimpleNamespace

from opentelemetry import trace
from opentelemetry.sdk.metrics import MeterProvider
from opentelemetry.sdk.metrics.export import InMemoryMetricReader
from prometheus_client import CollectorRegistry

from saferetry import AsyncMongoClient, metrics
from tests.support import eventually
from tests.worker.runtime.telemetry import finished_spans

__all__ = ["finished_spans"]


def produce_in_trace(shop, value, trace_id):
    headers = {"traceparent": f"00-{trace_id:032x}-{7:016x}-01", "binary": b"\xff"}
    shop.kafka.produce(shop.name, value, headers=headers)
    shop.produced[0] += 1


def test_each_message_continues_its_trace(shop, finished_spans):
    for trace_id, value in enumerate([b"1", b"0", b"secret"], start=1):
        produce_in_trace(shop, value, trace_id)
    shop.produce([4])
    app = shop.app()
    current = []

    @app.topic(shop.name, value=int, dead_letters=shop.dead)
    def invert(message):
        current.append(trace.get_current_span().get_span_context())
        return 1 / message.value()

    shop.consume(app)
    *traced, untraced = finished_spans()
    assert [(span.parent.trace_id, span.attributes.get("error.type")) for span in traced] == [
        (1, None),
        (2, "ZeroDivisionError"),
        (3, "ValueError"),
    ]
    assert untraced.parent is None
    assert untraced.attributes["messaging.kafka.offset"] == 3
    assert current == [traced[0].context, traced[1].context, untraced.context]
    assert "secret" not in traced[2].to_json()


async def test_async_batch_runs_in_a_span_that_links_its_messages(shop, finished_spans):
    shop.produce(["alone"])  # a partition's first list has one message
    produce_in_trace(shop, b"first", 1)
    produce_in_trace(shop, b"second", 2)
    app = shop.app(client=AsyncMongoClient)
    linked = []

    @app.topic(shop.name, batch=True, retry_on=LookupError)
    async def add(messages):
        if messages[0].offset() == 0:
            return
        if len(messages) < 2:
            raise LookupError("the second message has not been fetched yet")
        await asyncio.sleep(0)
        linked.extend(link.context.trace_id for link in trace.get_current_span().links)

    async with app.client:
        await app.client.admin.command("ping")
        await asyncio.to_thread(shop.consume, app)
    assert linked == [1, 2]
    assert finished_spans()[-1].attributes["messaging.batch.message_count"] == 2


def test_lag_gauges_follow_the_assigned_partitions(shop, monkeypatch):
    monkeypatch.setattr("saferetry.events._listeners", set())
    registry = CollectorRegistry()
    reader = InMemoryMetricReader()
    metrics.to_prometheus(registry)
    metrics.to_opentelemetry(MeterProvider([reader], shutdown_on_exit=False).get_meter("test"))
    labels = {"app": shop.name, "topic": shop.name, "partition": "0"}
    for value in range(3):
        shop.produce([value])
    app = shop.app()
    proceed = threading.Event()

    @app.topic(shop.name)
    def wait(message):
        proceed.wait(60)

    def lag():
        return registry.get_sample_value("saferetry_consumer_lag", labels)

    with shop.running(app):
        eventually(lambda: lag() == 3, 60)
        exported = reader.get_metrics_data().resource_metrics[0].scope_metrics[0].metrics
        proceed.set()
        eventually(lambda: lag() == 0, 60)
    assert lag() is None
    (gauge,) = (metric.data for metric in exported if metric.name == "saferetry.consumer.lag")
    assert [point.value for point in gauge.data_points if point.attributes == labels] == [3]


def test_retry_on_backs_off_further_until_the_message_succeeds(shop, monkeypatch):
    attempts = []
    schedule = SimpleNamespace(after=lambda attempt: attempts.append(attempt) or 0.0)
    monkeypatch.setattr("saferetry._base.backoff.PARTITION", schedule)
    shop.produce(range(2))
    app = shop.app()
    is_closed = iter([True, True, True, False, True, False])

    @app.topic(shop.name, retry_on=TimeoutError)
    def pay(message):
        if next(is_closed):
            raise TimeoutError

    shop.consume(app)
    assert attempts == [1, 2, 3, 1]


def test_a_consumer_has_outbox_gauges_before_it_has_published(shop, monkeypatch):
    monkeypatch.setattr("saferetry.events._listeners", set())
    monkeypatch.setattr(
        "saferetry._worker.health.gauges._BACKLOG_INTERVAL", 3_600
    )  # only the first counts
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    app = shop.app()
    shop.add_insert_handler(app)
    gauge = ("saferetry_outbox_oldest_seconds", {"app": shop.name})
    with shop.running(app):
        eventually(lambda: registry.get_sample_value(*gauge) == 0)
