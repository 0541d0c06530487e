"""The spans of one attempt at a batch."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import TYPE_CHECKING

from confluent_kafka import Message

from saferetry import _tracing
from saferetry._kafka.headers import headers_of
from saferetry._kafka.messages import offset_of

if TYPE_CHECKING:
    from opentelemetry.trace import Span

_NOT_TRACED = nullcontext()


class AttemptSpans:
    """One span for each delivered message, which stays open until the transaction has ended."""

    def __init__(self, app: str) -> None:
        self._app = app
        self._tracer = _tracing.tracer
        self._open: list[Span] = []

    def start(self, messages: Sequence[Message]) -> AbstractContextManager[object]:
        """Start the spans of one call of a handler, and return the context to call it in.

        A call with several messages runs in a further span, which is linked to theirs.
        """
        if self._tracer is None:
            return _NOT_TRACED
        name = f"process {messages[0].topic()}"
        common = {
            "messaging.system": "kafka",
            "messaging.operation.name": "process",
            "messaging.operation.type": "process",
            "messaging.consumer.group.name": self._app,
            "messaging.destination.name": str(messages[0].topic()),
            "messaging.destination.partition.id": str(messages[0].partition()),
        }
        spans = [
            self._tracer.start_consumer_span(
                name, {**common, "messaging.kafka.offset": offset_of(message)}, headers_of(message)
            )
            for message in messages
        ]
        if len(spans) > 1:
            batch_span = self._tracer.start_consumer_span(
                name, {**common, "messaging.batch.message_count": len(spans)}, links=spans
            )
            spans.append(batch_span)
        self._open += spans
        return self._tracer.activate(spans[-1])

    def end(self, error: BaseException | None) -> None:
        """End the open spans with the outcome of their attempt."""
        if self._tracer is not None:
            for span in self._open:
                self._tracer.end(span, error)
            self._open.clear()
