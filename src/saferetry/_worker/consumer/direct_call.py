"""Calls of a topic's handler by the application, as in its own consumer loop or in a test."""

import asyncio
from collections.abc import Callable, Mapping
from functools import partial
from inspect import BoundArguments
from typing import Any

from saferetry._base.objects import is_instance
from saferetry._base.steps import Steps
from saferetry._base.validation import require
from saferetry._client.driver.backend import backend_of
from saferetry._client.driver.binding import run_outside_transaction
from saferetry._client.driver.types import AnyClient
from saferetry._engine.attempt.model import Failed
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.invocation import Fallback, Invocation
from saferetry._handlers.identity.call import CallIdentity
from saferetry._worker.consumer.decoding import Decoder, Passing, outcome_of
from saferetry._worker.consumer.typed_message import Message


class DirectCalls:
    """The `TopicCalls` of a topic's handler, with the topic's decoder if it has one."""

    def __init__(self, handler: Handler, decoder: Decoder | None, *, has_keys: bool) -> None:
        self._handler = handler
        self._decoder = decoder
        self._has_keys = has_keys

    def check_callable(self) -> None:
        """Refuse a call that would ignore the topic's `key=`, and so apply a duplicate."""
        require(
            not self._has_keys,
            f"{self._handler.origin} cannot be called directly, because only the worker applies "
            "the key of @app.topic. In a test, use saferetry.testing.feed. In a consumer loop of "
            "your own, use @app.once(key=...) instead",
        )

    def check(self, arguments: Mapping[str, object], /) -> None:
        """Refuse a bare value, which has no position by which a redelivery could be recognised."""
        if self._decoder is None or self._decoder.passing is Passing.MESSAGE:
            return
        handler = self._handler
        require(
            _has_messages(arguments.get(handler.first_parameter)),
            f"{handler.origin} must be called with confluent-kafka's message, which it decodes, "
            "because a value has no idempotency key. In a test, pass make_message(value)",
        )

    def invocation(
        self,
        identity: CallIdentity,
        function: Callable[..., Any],
        bound: BoundArguments,
        instance: object,
        client: AnyClient,
    ) -> Invocation:
        """Return the call, which decodes its messages if the topic has a decoder."""
        if self._decoder is None:
            return Invocation(identity, self._handler, function, bound, instance)
        return DecodingInvocation(
            identity, self._handler, function, bound, decoder=self._decoder, client=client
        )


def _has_messages(argument: object) -> bool:
    return all(
        isinstance(each, Message) or is_instance(each, "confluent_kafka", "Message")
        for each in (argument if isinstance(argument, list | tuple) else [argument])
    )


class DecodingInvocation(Invocation):
    """An `Invocation` that decodes confluent-kafka's messages anew for each attempt."""

    def __init__(
        self,
        identity: CallIdentity,
        handler: Handler,
        function: Callable[..., Any],
        bound: BoundArguments,
        *,
        decoder: Decoder,
        client: AnyClient,
    ) -> None:
        super().__init__(identity, handler, function, bound, instance=None)
        self._decoder = decoder
        self._client = client
        self._decoding_error: Exception | None = None

    def call(self) -> Any:
        """Call the function with decoded messages."""
        self._begin_attempt()
        return backend_of(self._client).run(self._decode_and_call())

    def fallback(self, exc: Exception, attempts: int) -> Fallback | None:
        """Return the call of `on_failure`, unless the registry is at fault and not the message."""
        if exc is self._decoding_error and not isinstance(outcome_of(exc), Failed):
            return None
        return super().fallback(exc, attempts)

    def _decode_and_call(self) -> Steps[Any]:
        bound = BoundArguments(self._bound.signature, self._bound.arguments.copy())
        name = self.handler.first_parameter
        if name in bound.arguments:
            steps = self._decode(bound.arguments[name])
            try:
                bound.arguments[name] = yield partial(run_outside_transaction, steps, self._client)
            except Exception as exc:
                self._decoding_error = exc
                raise
        return (yield partial(self._function, *bound.args, **bound.kwargs))

    def _decode(self, argument: Any) -> Steps[object]:
        if self._decoder.passing is not Passing.MESSAGE and not _has_messages(argument):
            return argument  # a test's value
        if isinstance(argument, list | tuple):
            batch = []
            for message in argument:
                decoded = yield from self._decode(message)
                batch.append(decoded)
            return batch
        if not is_instance(argument, "confluent_kafka", "Message"):
            return self._decoder.argument_for(argument)  # decoded already, or a test's stub
        if self.handler.is_async:
            result = yield partial(asyncio.to_thread, self._decoder.value_of, argument)
            value = yield lambda: result  # awaits an async decoder's result
        else:
            value = self._decoder.value_of(argument)
        return self._decoder.argument_for(Message(argument, value))
