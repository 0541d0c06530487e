"""The option `value=` of `@app.topic`: decoding payloads, and deciding who is at fault if not."""

from __future__ import annotations

import dataclasses
import inspect
import socket
import traceback
import typing
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from typing import TYPE_CHECKING, Any, cast

from saferetry._idempotency.model import Failed, Retry, Unavailable
from saferetry._kafka.blocking import StepRunner
from saferetry._kafka.headers import headers_of
from saferetry._kafka.tracebacks import chain_of
from saferetry._kafka.typed_message import Message
from saferetry._steps import Steps
from saferetry._validation import extra, require
from saferetry.errors import ConfigurationError

if TYPE_CHECKING:
    import confluent_kafka

# The registry's codes for an unknown schema ID, and for an ID that is too large to be routed.
_SCHEMA_NOT_FOUND = (40403, 404)
_TRANSIENT_STATUSES = (HTTPStatus.REQUEST_TIMEOUT, HTTPStatus.TOO_MANY_REQUESTS)


class Decoder:
    """Turns a topic's consumed messages into typed ones.

    Args:
        topic: The topic's name, for error messages.
        value: A type to validate JSON against, a function, or one of Confluent's deserializers.
        is_async: Whether the handler is a coroutine function, so that the decoder may be one too.

    Raises:
        ConfigurationError: `value` cannot decode a payload.
    """

    def __init__(self, topic: str, value: object, *, is_async: bool) -> None:
        self._topic = topic
        self._is_async = is_async
        self._function = _function_for(topic, value)
        self._takes_context = _is_deserializer(type(value)) or not _accepts(self._function, 1)
        require(
            not self._takes_context or _accepts(self._function, 2),
            f"{topic}: value must take the payload, or the payload and a SerializationContext",
        )
        if inspect.iscoroutinefunction(value):
            self._require_async_handler()

    def decode(self, message: confluent_kafka.Message, run_steps: StepRunner) -> Message[object]:
        """Decode in the calling thread; only an async decoder runs in the client's event loop."""
        value = self.value_of(message)
        if inspect.iscoroutine(value):
            value = run_steps(_wait_for(value))
        return Message(message, value)

    def value_of(self, message: confluent_kafka.Message) -> object:
        """Return the decoded payload, or an async decoder's coroutine."""
        payload = message.value()
        if payload is None:
            return None
        if self._takes_context:
            value = self._function(payload, _context_of(message))
        else:
            value = self._function(payload)
        if inspect.iscoroutine(value):
            if not self._is_async:
                value.close()
            self._require_async_handler()
        return value

    def _require_async_handler(self) -> None:
        require(self._is_async, f"{self._topic}: an async decoder needs an `async def` handler")


def outcome_of(exc: Exception) -> Retry | Unavailable | Failed:
    """Classify a decoder's exception. Trouble with the registry says nothing about the message."""
    for error in chain_of(exc):
        status = getattr(error, "http_status_code", None)  # of a SchemaRegistryError
        if isinstance(status, int):
            if status >= HTTPStatus.INTERNAL_SERVER_ERROR or status in _TRANSIENT_STATUSES:
                return Retry(exc)
            is_unknown_schema = getattr(error, "error_code", None) in _SCHEMA_NOT_FOUND
            return Failed(exc) if is_unknown_schema else Unavailable(exc)
        is_network_error = isinstance(error, ConnectionError | TimeoutError | socket.gaierror)
        if is_network_error or _is_from_registry_client(error):
            return Retry(exc)
    return Failed(exc)


def _is_from_registry_client(exc: BaseException) -> bool:
    # The type does not tell: a proxy's maintenance page raises JSONDecodeError, like a bad payload.
    return any(
        frame.f_globals.get("__name__", "").endswith(".schema_registry_client")
        for frame, _ in traceback.walk_tb(exc.__traceback__)
    )


def _function_for(topic: str, value: object) -> Callable[..., object]:
    if value is str:
        return bytes.decode
    if _describes_json(value):
        return _json_validator(topic, value)
    require(
        callable(value),
        f"{topic}: value is a Pydantic model, a dataclass or a callable, "
        f"not an instance of {type(value).__name__}",
    )
    require(
        not (isinstance(value, type) and _is_deserializer(value)),
        f"{topic}: value needs an instance of the deserializer, not its class",
    )
    return cast("Callable[..., object]", value)


def _describes_json(value: object) -> bool:
    if not isinstance(value, type):
        return typing.get_origin(value) is not None  # such as `list[Order]` or `Order | Refund`
    return (
        dataclasses.is_dataclass(value)
        or hasattr(value, "model_validate_json")
        or issubclass(value, dict | list)
    )


def _json_validator(topic: str, value: Any) -> Callable[[bytes], object]:
    with extra("pydantic"):
        import pydantic  # noqa: PLC0415 - optional dependency

    try:
        adapter = pydantic.TypeAdapter(value)
        adapter.rebuild()  # an unresolved annotation would otherwise fail every message
    except (pydantic.PydanticUserError, NameError) as exc:
        raise ConfigurationError(f"{topic}: cannot decode JSON as {value!r}: {exc}") from exc
    return adapter.validate_json


def _is_deserializer(cls: type) -> bool:
    return any(base.__module__ == "confluent_kafka.serialization" for base in cls.__mro__)


def _accepts(function: Callable[..., object], argument_count: int) -> bool:
    try:
        inspect.signature(function).bind(*range(argument_count))
    except TypeError:
        return False
    except ValueError:
        pass  # a built-in without a signature
    return True


def _context_of(message: confluent_kafka.Message) -> object:
    from confluent_kafka import serialization  # noqa: PLC0415 - optional dependency

    return serialization.SerializationContext(
        str(message.topic()), serialization.MessageField.VALUE, [*headers_of(message)]
    )


def _wait_for(awaitable: Awaitable[object]) -> Steps[object]:
    return (yield lambda: awaitable)
