"""Ready-made metrics for Prometheus and OpenTelemetry.

Both get the same two: `saferetry_events_total` by kind, app, handler and error type (see
`events.Event`), and `saferetry_record_seconds`, the duration of the handler calls that committed.
Alert on the kinds "gave_up", "failed", "paused" and "stopped".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING

from saferetry import events
from saferetry._validation import extra

if TYPE_CHECKING:
    from opentelemetry.metrics import Meter
    from prometheus_client import CollectorRegistry

_Labels = dict[str, str]

_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)  # seconds
_EVENTS_HELP = "Retries and outcomes of operations and handlers"
_DURATION_HELP = "Time from a handler's call to its commit"


def to_prometheus(registry: CollectorRegistry | None = None) -> None:
    """Export events with prometheus-client. Call it once; it needs the extra `prometheus`.

    Args:
        registry: by default the global one.

    Example:
        metrics.to_prometheus()
        prometheus_client.start_http_server(9000)
    """
    with extra("prometheus"):
        from prometheus_client import REGISTRY, Counter, Histogram  # noqa: PLC0415 - optional

    registry = registry or REGISTRY
    counter = Counter(
        "saferetry_events", _EVENTS_HELP, ("kind", "app", "handler", "error"), registry=registry
    )
    histogram = Histogram(
        "saferetry_record_seconds",
        _DURATION_HELP,
        ("app", "handler"),
        registry=registry,
        buckets=_BUCKETS,
    )
    _export(
        count=lambda labels: counter.labels(**labels).inc(),
        observe=lambda labels, seconds: histogram.labels(**labels).observe(seconds),
    )


def to_opentelemetry(meter: Meter | None = None) -> None:
    """Export events with OpenTelemetry. Call it once; it needs the extra `otel`.

    Args:
        meter: by default one from the global provider.
    """
    with extra("otel"):
        from opentelemetry.metrics import get_meter  # noqa: PLC0415 - optional

    meter = meter or get_meter("saferetry")
    counter = meter.create_counter("saferetry.events", description=_EVENTS_HELP)
    histogram = meter.create_histogram(
        "saferetry.record",
        unit="s",
        description=_DURATION_HELP,
        explicit_bucket_boundaries_advisory=_BUCKETS,
    )
    _export(
        count=lambda labels: counter.add(1, labels),
        observe=lambda labels, seconds: histogram.record(seconds, labels),
    )


def _export(count: Callable[[_Labels], None], observe: Callable[[_Labels, float], None]) -> None:
    def on_event(event: events.Event) -> None:
        labels = {"app": event.app or "", "handler": event.handler or ""}
        count({**labels, "kind": event.kind, "error": event.error or ""})
        if event.kind == "done":
            observe(labels, event.seconds)

    events.listen(on_event)
