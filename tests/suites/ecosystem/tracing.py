"""Collects the spans of OpenTelemetry's instrumentation of PyMongo."""

from collections.abc import Iterator

import pytest
from opentelemetry.instrumentation.pymongo import PymongoInstrumentor
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter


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
