"""Ready-made metrics of what happens, for Prometheus and OpenTelemetry.

Both have the same two: `saferetry_events_total`, by kind, app, handler and type of error (see `events.Event`), and
`saferetry_record_seconds`, how long records took that are done. Alert on the kinds "gave_up", "failed", "paused" and "stopped".
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from saferetry import events
from saferetry._validation import extra

if TYPE_CHECKING:
    from opentelemetry.metrics import Meter
    from prometheus_client import CollectorRegistry

_SECONDS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)
_EVENTS = "What happened to writes and records"
_TOOK = "How long a record took until it was committed"


def to_prometheus(registry: CollectorRegistry | None = None) -> None:
    """Count events from now on with prometheus-client, once for a process. Needs the extra `prometheus`.

    Args:
        registry: by default the global one.

    Example:
        metrics.to_prometheus()
        prometheus_client.start_http_server(9000)
    """
    with extra("prometheus"):
        from prometheus_client import REGISTRY, Counter, Histogram  # noqa: PLC0415 - of the extra

    where = registry or REGISTRY
    count = Counter(
        "saferetry_events", _EVENTS, ("kind", "app", "handler", "error"), registry=where
    )
    took = Histogram(
        "saferetry_record_seconds", _TOOK, ("app", "handler"), registry=where, buckets=_SECONDS
    )
    _listen(
        lambda labels: count.labels(**labels).inc(),
        lambda labels, seconds: took.labels(**labels).observe(seconds),
    )


def to_opentelemetry(meter: Meter | None = None) -> None:
    """Count events from now on with OpenTelemetry, once for a process. Needs the extra `otel`.

    Args:
        meter: by default one of the global provider.
    """
    with extra("otel"):
        from opentelemetry.metrics import get_meter  # noqa: PLC0415 - of the extra

    meter = meter or get_meter("saferetry")
    count = meter.create_counter("saferetry.events", description=_EVENTS)
    took = meter.create_histogram(
        "saferetry.record",
        unit="s",
        description=_TOOK,
        explicit_bucket_boundaries_advisory=_SECONDS,
    )
    _listen(
        lambda labels: count.add(1, labels), lambda labels, seconds: took.record(seconds, labels)
    )


def _listen(
    count: Callable[[dict[str, str]], Any], took: Callable[[dict[str, str], float], Any]
) -> None:
    def note(event: events.Event) -> None:
        labels = {"app": event.app or "", "handler": event.handler or ""}
        count({**labels, "kind": event.kind, "error": event.error or ""})
        if event.kind == "done":
            took(labels, event.seconds)

    events.listen(note)
