"""Collects saferetry's spans, and writes and reads the baggage of messages."""

import pytest
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from saferetry import metrics


def produce_with_baggage(shop, value, header):
    shop.kafka.produce(shop.name, value, headers={"baggage": header})
    shop.produced[0] += 1


def baggage_headers(messages):
    return [[value for name, value in each.headers() if name == "baggage"] for each in messages]


@pytest.fixture
def receipts(shop):
    topic = f"{shop.name}.receipts"
    shop.kafka.create_topic(topic)
    return topic


@pytest.fixture
def finished_spans(monkeypatch):
    monkeypatch.setattr("saferetry._worker.runtime.tracing.tracer", None)
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    metrics.trace_messages(provider)
    return exporter.get_finished_spans
