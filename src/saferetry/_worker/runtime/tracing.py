"""OpenTelemetry spans for messages. Nothing is imported or recorded until `enable` is called.

Names and attributes follow OpenTelemetry's semantic conventions for messaging.
"""

import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import TYPE_CHECKING, NamedTuple

from saferetry._base.validation import extra

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Span, TracerProvider

Attributes = Mapping[str, str | int]

_BAGGAGE_HEADER = "baggage"

_received_baggage = ContextVar[Mapping[str, object]]("saferetry_received_baggage")
_callers_context: ContextVar[Context] = ContextVar("saferetry_callers_context")


class ConsumerSpan(NamedTuple):
    """The span of a message or a call, and the context in its headers, which has the baggage."""

    span: Span
    received: Context


class Tracer:
    """Starts and ends spans. It records an error's type, but not its text, which may hold data."""

    def __init__(self, provider: TracerProvider | None) -> None:
        with extra("otel"):
            from opentelemetry import baggage, context, propagate, trace  # noqa: PLC0415 - optional

        self._baggage = baggage
        self._context = context
        self._propagate = propagate
        self._trace = trace
        self._tracer = trace.get_tracer("saferetry", tracer_provider=provider)

    def start_consumer_span(
        self,
        name: str,
        attributes: Attributes,
        headers: Iterable[tuple[str, bytes | None]] = (),
        links: Sequence[ConsumerSpan] = (),
    ) -> ConsumerSpan:
        """Start a span that continues the trace in a message's headers, or else a new trace."""
        carrier = {key: value.decode(errors="replace") for key, value in headers if value}
        # Not the current context: under ddtrace, that still has the previous message's baggage.
        received = self._propagate.extract(carrier, _callers_context.get(self._context.Context()))
        span = self._tracer.start_span(
            name,
            context=received,
            kind=self._trace.SpanKind.CONSUMER,
            attributes=attributes,
            links=[self._trace.Link(each.span.get_span_context()) for each in links],
        )
        return ConsumerSpan(span, received)

    def with_current_context(
        self, headers: Sequence[tuple[str, bytes | None]] = ()
    ) -> list[tuple[str, bytes | None]]:
        """Return the headers with the current trace context, which replaces a forwarded one.

        Baggage that is merely passing through does not replace a header that the handler gives.
        """
        carrier: dict[str, str] = {}
        self._propagate.inject(carrier)
        if _BAGGAGE_HEADER in dict(headers) and self._is_baggage_as_received():
            carrier.pop(_BAGGAGE_HEADER, None)
        kept = [(name, value) for name, value in headers if name not in carrier]
        return kept + [(name, value.encode()) for name, value in carrier.items()]

    @contextmanager
    def activate(self, started: ConsumerSpan) -> Iterator[None]:
        """Make a span, and the baggage that it has received, current within the block."""
        span, received = started
        context_token = self._context.attach(self._trace.set_span_in_context(span, received))
        baggage_token = _received_baggage.set(self._baggage.get_all(received))
        try:
            yield
        finally:
            _received_baggage.reset(baggage_token)
            self._context.detach(context_token)

    def end(self, started: ConsumerSpan, error: BaseException | None) -> None:
        """End a span, as failed if there is an error."""
        span = started.span
        if error is not None:
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(self._trace.StatusCode.ERROR)
        span.end()

    def context_without_span(self) -> Context:
        """Return the current context, in a form in which a new span starts a new trace."""
        return self._trace.set_span_in_context(self._trace.INVALID_SPAN)

    def _is_baggage_as_received(self) -> bool:
        received = _received_baggage.get(None)
        return bool(received) and received == self._baggage.get_all()


tracer: Tracer | None = None


def enable(provider: TracerProvider | None) -> None:
    """Record spans from now on, with the global provider unless another is given."""
    global tracer  # noqa: PLW0603 - like OpenTelemetry's own, this setting is for the process
    tracer = Tracer(provider)


@contextmanager
def keeping_callers_baggage() -> Iterator[None]:
    """Let the messages and calls that a test processes in this block see that test's baggage."""
    token = None if tracer is None else _callers_context.set(tracer.context_without_span())
    try:
        yield
    finally:
        if token is not None:
            _callers_context.reset(token)


def untraced() -> AbstractContextManager[object]:
    """Return a context in which OpenTelemetry's instrumentation, if it is loaded, records nothing.

    It is for polling, whose commands have no parent span, so that each would start a trace.
    """
    utilities = sys.modules.get("opentelemetry.instrumentation.utils")
    return getattr(utilities, "suppress_instrumentation", nullcontext)()
