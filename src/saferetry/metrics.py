"""Ready-made metrics for Prometheus and OpenTelemetry, and spans for Kafka messages.

Both get the same metrics; see "Metrics" in the manual.
Alert on the kinds "gave_up", "failed", "paused", "blocked", "parked", "unready" and "stopped".
"""

from __future__ import annotations  # public signatures name classes that are not imported

from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from saferetry import events
from saferetry._base.validation import extra
from saferetry._worker.health import gauges as health
from saferetry._worker.runtime import lag, tracing

if TYPE_CHECKING:
    from opentelemetry.metrics import CallbackOptions, Meter
    from opentelemetry.trace import TracerProvider
    from prometheus_client import CollectorRegistry

_Labels = dict[str, str]

_BUCKETS = (0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0, 30.0, 60.0)  # seconds
_EVENTS_HELP = "Retries and outcomes of operations and handlers"
_MESSAGES_HELP = "Consumed messages that are done, were skipped as duplicates or have failed"
_DURATION_HELP = "Time from a handler's call to its commit"
_CONTENTION_HELP = "Time for which a call waited for documents that others write"


class _Gauge(NamedTuple):
    """A gauge with its OpenTelemetry name, whose `read` returns a value for each set of labels."""

    name: str
    description: str
    labels: tuple[str, ...]
    read: Callable[[], Mapping[Any, float]]
    is_seconds: bool = False


_GAUGES = (
    _Gauge(
        "saferetry.consumer.lag",
        "Offsets between the stored one and the last known end of the partition",
        lag.Labels._fields,
        lag.snapshot,
    ),
    _Gauge(
        "saferetry.consumer.in_flight",
        "Time since a consumer began the partition's next message, also across restarts",
        lag.Labels._fields,
        health.seconds_in_flight,
        is_seconds=True,
    ),
    _Gauge(
        "saferetry.dead_letters",
        "Failed messages that have not taken effect, whose letters are waiting or lost",
        ("app", "topic", "state"),
        health.dead_letters,
    ),
    _Gauge(
        "saferetry.problems",
        "Problems in the stored state that need an operator",
        ("app", "kind"),
        health.problems,
    ),
    _Gauge(
        "saferetry.outbox.items",
        "Messages, calls, parked calls and scheduled timers in the outbox",
        ("app", "kind"),
        health.outbox_items,
    ),
    _Gauge(
        "saferetry.outbox.oldest",
        "Age of the oldest item in the outbox that is neither parked nor scheduled",
        ("app",),
        health.outbox_ages,
        is_seconds=True,
    ),
)


def to_prometheus(registry: CollectorRegistry | None = None) -> None:
    """Export events with prometheus-client. Call it once; it needs the extra `prometheus`.

    For a server with several processes, see "Metrics under Gunicorn" in the manual.

    Args:
        registry: by default the global one.

    Example:
        metrics.to_prometheus()
        prometheus_client.start_http_server(9000)
    """
    with extra("prometheus"):
        from prometheus_client import REGISTRY, Counter, Histogram  # noqa: PLC0415 - optional
        from prometheus_client.core import GaugeMetricFamily  # noqa: PLC0415 - optional

    class GaugeCollector:
        def collect(self) -> Iterator[GaugeMetricFamily]:
            for gauge in _GAUGES:
                name = gauge.name.replace(".", "_") + ("_seconds" if gauge.is_seconds else "")
                family = GaugeMetricFamily(name, gauge.description, labels=gauge.labels)
                for labels, value in gauge.read().items():
                    family.add_metric(labels, value)
                yield family

    registry = registry or REGISTRY
    registry.register(GaugeCollector())
    counter = Counter(
        "saferetry_events", _EVENTS_HELP, ("kind", "app", "handler", "error"), registry=registry
    )
    messages = Counter(
        "saferetry_messages", _MESSAGES_HELP, ("app", "topic", "kind"), registry=registry
    )
    histogram = Histogram(
        "saferetry_record_seconds",
        _DURATION_HELP,
        ("app", "handler"),
        registry=registry,
        buckets=_BUCKETS,
    )
    contention = Histogram(
        "saferetry_contention_seconds",
        _CONTENTION_HELP,
        ("app", "handler", "collection"),
        registry=registry,
        buckets=_BUCKETS,
    )
    _export(
        count=lambda labels: counter.labels(**labels).inc(),
        count_messages=lambda labels, number: messages.labels(**labels).inc(number),
        observe=lambda labels, seconds: histogram.labels(**labels).observe(seconds),
        observe_wait=lambda labels, seconds: contention.labels(**labels).observe(seconds),
    )


def to_opentelemetry(meter: Meter | None = None) -> None:
    """Export events with OpenTelemetry. Call it once; it needs the extra `otel`.

    Args:
        meter: by default one from the global provider.
    """
    with extra("otel"):
        from opentelemetry.metrics import Observation, get_meter  # noqa: PLC0415 - optional

    def observe(gauge: _Gauge, _options: CallbackOptions) -> list[Observation]:
        return [
            Observation(value, dict(zip(gauge.labels, labels, strict=True)))
            for labels, value in gauge.read().items()
        ]

    meter = meter or get_meter("saferetry")
    for gauge in _GAUGES:
        meter.create_observable_gauge(
            gauge.name,
            [partial(observe, gauge)],
            unit="s" if gauge.is_seconds else "",
            description=gauge.description,
        )
    counter = meter.create_counter("saferetry.events", description=_EVENTS_HELP)
    messages = meter.create_counter("saferetry.messages", description=_MESSAGES_HELP)
    histogram = meter.create_histogram(
        "saferetry.record",
        unit="s",
        description=_DURATION_HELP,
        explicit_bucket_boundaries_advisory=_BUCKETS,
    )
    contention = meter.create_histogram(
        "saferetry.contention",
        unit="s",
        description=_CONTENTION_HELP,
        explicit_bucket_boundaries_advisory=_BUCKETS,
    )
    _export(
        count=lambda labels: counter.add(1, labels),
        count_messages=lambda labels, number: messages.add(number, labels),
        observe=lambda labels, seconds: histogram.record(seconds, labels),
        observe_wait=lambda labels, seconds: contention.record(seconds, labels),
    )


def trace_messages(tracer_provider: TracerProvider | None = None) -> None:
    """Record an OpenTelemetry span for each attempt at a Kafka message; it needs the extra `otel`.

    The span continues the trace in the message's headers, is current while the handler runs, and
    ends with the transaction. Published messages and after-commit calls carry the trace and its
    baggage on. A call with several messages runs in a further span, which links to theirs and has
    no baggage, so let it read their headers.

    saferetry uses OpenTelemetry's global propagator. For ddtrace, set `DD_TRACE_OTEL_ENABLED=true`.
    For sentry-sdk, use its `OTLPIntegration(setup_propagator=True)`. PyMongo's instrumentation
    records your handlers' commands, but not the worker's own polling. An agent's Kafka
    instrumentation does not see saferetry's Kafka clients.

    Args:
        tracer_provider: by default the global one.
    """
    tracing.enable(tracer_provider)


def _export(
    count: Callable[[_Labels], None],
    count_messages: Callable[[_Labels, int], None],
    observe: Callable[[_Labels, float], None],
    observe_wait: Callable[[_Labels, float], None],
) -> None:
    def on_event(event: events.Event) -> None:
        labels = {"app": event.app or "", "handler": event.handler or ""}
        count({**labels, "kind": event.kind, "error": event.error or ""})
        if event.messages:
            of_topic = {"app": labels["app"], "topic": event.topic or "", "kind": event.kind}
            count_messages(of_topic, event.messages)
        if event.kind == "done":
            observe(labels, event.seconds)
        elif event.kind == "contended":
            observe_wait({**labels, "collection": event.collection or ""}, event.seconds)

    events.listen(on_event)
    health.is_exported = True
