"""Decodes the payloads of a topic, and decides who is at fault if that fails."""

import dataclasses
import inspect
import json
import socket
import typing
from collections.abc import Awaitable, Callable, Iterable
from enum import Enum, auto
from functools import partial
from types import CoroutineType, NoneType
from typing import TYPE_CHECKING, Any, cast

from saferetry._base.objects import DICTS, module_name_of
from saferetry._base.signatures import accepts
from saferetry._base.steps import Steps
from saferetry._base.tracebacks import chain_of
from saferetry._base.validation import require
from saferetry._engine.attempt.model import Failed, Retry, Unavailable
from saferetry._frameworks.schema_registry import Trouble, fault_of_reply, registry_fault
from saferetry._values import protobuf
from saferetry._values.adapter import UnusableTypeError
from saferetry._values.core_schemas import Schema
from saferetry._values.declared_model import DeclaredModel
from saferetry._values.hints import alternatives_of, members_of, without_aliases
from saferetry._values.json_reader import JsonReader
from saferetry._worker.consumer.typed_message import Message
from saferetry._worker.kafka.messages import headers_of
from saferetry._worker.runtime.blocking import StepRunner
from saferetry.errors import ConfigurationError

if TYPE_CHECKING:
    import confluent_kafka

_OUTCOMES: dict[Trouble, Callable[[Exception], Retry | Unavailable | Failed]] = {
    Trouble.OUTAGE: Retry,
    Trouble.REJECTED_LOGIN: Unavailable,
    Trouble.WRONG_URL: Unavailable,
    Trouble.REFUSED_SUBJECT: Unavailable,  # the topic's own, and not one that a handler has chosen
    Trouble.UNKNOWN_SCHEMA: Failed,
}


class Passing(Enum):
    """What a handler gets for a decoded message."""

    MESSAGE = auto()
    VALUE = auto()  # a tombstone fails
    OPTIONAL_VALUE = auto()  # a tombstone is None


class Decoder:
    """Turns a topic's consumed messages into its handler's arguments.

    Args:
        topic: The topic's name, for error messages.
        value: A type to validate JSON against, a Protobuf class, a function, or one of Confluent's
            deserializers.
        is_async: Whether the handler is a coroutine function, so that the decoder may be one too.
        passing: Whether the handler gets a `Message`, or only its value.
        declared: The type as which the plain data that `value` returns is validated.
        annotation: The type that the handler declares for a value, whoever validates it.

    Raises:
        ConfigurationError: `value` cannot decode a payload.
    """

    def __init__(
        self,
        topic: str,
        value: object,
        *,
        is_async: bool,
        passing: Passing = Passing.MESSAGE,
        declared: Any = Any,
        annotation: Any = Any,
    ) -> None:
        self.passing = passing
        self.annotation = annotation
        self._passes_value = passing is not Passing.MESSAGE
        self._topic = topic
        self._is_async = is_async
        self._function = _function_for(topic, value)
        self._model = DeclaredModel(topic, declared)
        self._takes_context = _is_deserializer(type(value)) or not accepts(self._function, 1)
        require(
            not self._takes_context or accepts(self._function, 2),
            f"{topic}: value must take the payload, or the payload and a SerializationContext",
        )
        if inspect.iscoroutinefunction(value):
            self._require_async_handler()

    @property
    def reads_json(self) -> bool:
        """Whether Pydantic validates each payload as JSON."""
        return self.core_schema is not None

    @property
    def core_schema(self) -> Schema | None:
        """The schema by which Pydantic validates each payload, if it reads them as JSON."""
        reader = getattr(self._function, "__self__", None)
        return reader.core_schema if isinstance(reader, JsonReader) else None

    @property
    def reads_protobuf(self) -> bool:
        """Whether each payload is parsed as a Protobuf class."""
        return isinstance(self._function, partial) and self._function.func is protobuf.parse

    @property
    def reads_text(self) -> bool:
        """Whether each payload becomes a string as it is."""
        return self._function is bytes.decode

    @property
    def ignores_final_space(self) -> bool:
        """Whether white space at the end of a payload is known not to change the value."""
        return self.reads_json or self._function in (json.loads, int, float)

    def decode(self, message: confluent_kafka.Message, run_steps: StepRunner) -> object:
        """Decode in the calling thread; only an async decoder runs in the client's event loop."""
        value = self.value_of(message)
        if isinstance(value, CoroutineType):
            value = run_steps(_wait_for(value))
        if value is not None and self._passes_value:  # the usual case needs no `Message`
            return value
        return self.argument_for(Message(message, value))

    def argument_for(self, message: Message[object]) -> object:
        """Return what the handler gets for a decoded message.

        Raises:
            ValueError: It is a tombstone, and the handler's annotation does not allow None.
        """
        if not self._passes_value:
            return message
        if self.passing is Passing.VALUE and message.value() is None:
            raise ValueError(
                f"{self._topic}: the message has no value. To receive tombstones, add `| None` to "
                "the handler's annotation"
            )
        return message.value()

    def value_of(self, message: confluent_kafka.Message) -> object:
        """Return the decoded payload, or an async decoder's coroutine."""
        payload = message.value()
        if payload is None:
            return None
        if self._takes_context:
            value = self._function(payload, _context_of(message))
        else:
            value = self._function(payload)
        if not isinstance(value, CoroutineType):
            return self._model.convert(value)
        if not self._is_async:
            value.close()
        self._require_async_handler()
        return self._convert_result(value)

    async def _convert_result(self, decoding: Awaitable[object]) -> object:
        return self._model.convert(await decoding)

    def _require_async_handler(self) -> None:
        require(self._is_async, f"{self._topic}: an async decoder needs an `async def` handler")


def function_for_annotation(origin: str, declared: Any) -> Callable[[bytes], object]:
    """Return the function that decodes a payload as an annotation's type, by default from JSON.

    Raises:
        ConfigurationError: The type cannot be read from JSON, or is `str` or `bytes` in disguise.
    """
    kind = _sole_member(alternatives_of(declared))
    if protobuf.is_protobuf_class(kind) and _names_directly(without_aliases(declared), kind):
        return partial(protobuf.parse, kind)
    if kind is not str and kind is not bytes:
        return _json_validator(origin, declared)
    # Earlier releases read such a type as JSON. A guess would add quotes to keys, or remove them.
    require(
        _names_directly(declared, kind),
        f"{origin}: the payload's type {declared} only stands for {kind.__name__}, which does not "
        "say how to read the payloads. If this handler has already processed messages, they are "
        "JSON strings: pass value=pydantic.TypeAdapter(T).validate_json with exactly that type as "
        "T, which keeps their keys. Otherwise, to get each payload as it is and without "
        f"validation, pass value={kind.__name__}",
    )
    return bytes.decode if kind is str else bytes


def _sole_member(members: Iterable[Any]) -> Any:
    """Return the only type among these besides None, if there is just one."""
    kinds = [each for each in members if each is not NoneType]
    return kinds[0] if kinds and all(each is kinds[0] for each in kinds) else None


def _names_directly(declared: Any, kind: type) -> bool:
    """Return whether a type is `kind` or `kind | None`, perhaps as a whole in `Annotated`."""
    is_annotated = typing.get_origin(declared) is typing.Annotated
    bare = typing.get_args(declared)[0] if is_annotated else declared
    return _sole_member(members_of(bare)) is kind


def outcome_of(exc: Exception) -> Retry | Unavailable | Failed:
    """Classify a decoder's exception. Trouble with the registry says nothing about the message."""
    if (fault := registry_fault(exc)) is not None:
        return _OUTCOMES[fault.trouble](exc)
    # Whatever a decoder asks for, and with whichever client, it needs in order to decode.
    for error in chain_of(exc):
        if (fault := fault_of_reply(error)) is not None:
            return _OUTCOMES[fault.trouble](exc)
        if isinstance(error, ConnectionError | TimeoutError | socket.gaierror):
            return Retry(exc)
    return Failed(exc)


def _function_for(topic: str, value: object) -> Callable[..., object]:
    if value is str:
        return bytes.decode
    if protobuf.is_protobuf_class(value):
        return partial(protobuf.parse, value)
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
        or issubclass(value, (*DICTS, list))
    )


def _json_validator(subject: str, value: Any) -> Callable[[bytes], object]:
    try:
        return JsonReader(value).read
    except UnusableTypeError as exc:
        raise ConfigurationError(
            f"{subject}: cannot decode JSON as {value!r}: {exc}. Declare a Pydantic model or a "
            "dataclass, or pass a function of the bytes as value="
        ) from exc


def _is_deserializer(cls: type) -> bool:
    return any(module_name_of(base) == "confluent_kafka.serialization" for base in cls.__mro__)


def _context_of(message: confluent_kafka.Message) -> object:
    from confluent_kafka import serialization  # noqa: PLC0415 - optional dependency

    return serialization.SerializationContext(
        str(message.topic()), serialization.MessageField.VALUE, [*headers_of(message)]
    )


def _wait_for(awaitable: Awaitable[object]) -> Steps[object]:
    return (yield lambda: awaitable)
