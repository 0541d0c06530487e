"""Decides from a topic handler's annotation what the handler is called with."""

import collections.abc
import contextlib
import inspect
import re
import typing
from functools import partial
from types import NoneType, SimpleNamespace
from typing import Any, TypeVar, Union, get_args, get_origin

from saferetry._base.objects import module_name_of
from saferetry._base.signatures import annotation_of, annotation_text
from saferetry._frameworks import faststream
from saferetry._handlers.idempotency.handler import Handler
from saferetry._values import hints
from saferetry._worker.consumer.decoding import Decoder, Passing, function_for_annotation
from saferetry._worker.consumer.typed_message import Message
from saferetry.errors import ConfigurationError

_KAFKA_PACKAGES = ("aiokafka", "cimpl", "confluent_kafka", "kafka", faststream.PACKAGE)
_LIST_TYPES = ("Collection", "Iterable", "MutableSequence", "Sequence")

# What these names mean if they are imported only under `TYPE_CHECKING`. A bare `Message` is not
# decoded, so it may as well be confluent-kafka's.
_USUAL_NAMES: dict[str, object] = {
    **{name: getattr(typing, name) for name in (*_LIST_TYPES, "Annotated", "Any", "Optional")},
    "Message": Message,
    "confluent_kafka": SimpleNamespace(Message=Message),
    "saferetry": SimpleNamespace(Message=Message),
}


def decoder_for(topic: str, handler: Handler, value: object, *, batch: bool) -> Decoder | None:
    """Return the decoder that `value=` and the annotation ask for; None for raw messages.

    Raises:
        ConfigurationError: the annotation or `value` cannot be used.
    """
    if not get_args(value):  # a generic alias is read as JSON, like any type with arguments
        value = hints.meaning_of(value)
    parameter = _Parameter(handler, value, batch=batch)
    declared, passing = parameter.interpret()
    decoder = partial(
        Decoder, topic, is_async=handler.is_async, passing=passing, annotation=declared
    )
    if value is not None:
        return decoder(value, declared=declared)
    if declared is Any:
        return None
    return decoder(function_for_annotation(handler.origin, declared))


class _Parameter:
    """The parameter of a handler that receives the message, or the batch."""

    def __init__(self, handler: Handler, value: object, *, batch: bool) -> None:
        self._function = handler.function
        self._name = handler.first_parameter
        self._subject = f"{handler.origin}: the annotation of {self._name!r}"
        self._value = value
        self._is_batch = batch

    def interpret(self) -> tuple[Any, Passing]:
        """Return the payload's declared type, or `Any`, and how the handler takes it."""
        try:
            annotation = annotation_of(self._function, self._name, self._other_names())
        except Exception as exc:  # noqa: BLE001 - an annotation can be any expression
            return self._unresolved(exc)
        is_list_of_messages = any(map(_is_message, _members(_item_of(annotation) or NoneType)))
        if self._is_batch:
            item = _item_of(annotation)
            if item is None and not _is_undecoded(annotation):
                raise self._error("is not a list, but batch=True passes one: write list[...]")
            annotation = item or Any
        elif is_list_of_messages and not _names_message(annotation):
            raise self._error("is a list of messages: add batch=True")
        if _names_message(annotation) or _is_undecoded(annotation):
            return self._as_message(annotation)
        return self._as_value(annotation)

    def _as_message(self, annotation: Any) -> tuple[Any, Passing]:
        if _is_undecoded(annotation):
            return Any, Passing.MESSAGE
        members = [each for each in _members(annotation) if each is not NoneType]
        if not all(map(_is_message, members)):
            raise self._error("mixes messages and values: declare one")
        declared = Union[tuple(get_args(each)[0] for each in members)]  # type: ignore[valid-type]  # noqa: UP007
        if problem := self._contradiction(declared):
            raise self._error(problem)
        return declared, Passing.MESSAGE

    def _as_value(self, declared: Any) -> tuple[Any, Passing]:
        if problem := self._contradiction(declared):
            raise self._error(problem)
        return declared, Passing.OPTIONAL_VALUE if NoneType in _members(declared) else Passing.VALUE

    def _unresolved(self, exc: Exception) -> tuple[Any, Passing]:
        text = annotation_text(self._function, self._name)
        is_typed_message = re.search(r"\bMessage\[(?!bytes\b|Any\b)", text)
        if isinstance(exc, NameError) and is_typed_message and self._value is not None:
            return Any, Passing.MESSAGE
        raise self._error(
            f"cannot be resolved at run time ({exc}): define or import it before the handler, "
            "and not under TYPE_CHECKING"
        )

    def _error(self, problem: str) -> ConfigurationError:
        return ConfigurationError(f"{self._subject} {problem}")

    def _contradiction(self, declared: Any) -> str | None:
        """Describe a class in `value=` whose instances the annotation excludes."""
        value = self._value
        if not isinstance(value, type):
            return None
        if not (value is str or {"__dataclass_fields__", "model_fields"} & set(dir(value))):
            return None  # a container may stand for a narrower type, and other classes are called
        with contextlib.suppress(TypeError):  # not every type can be compared
            if not issubclass(value, tuple(get_origin(x) or x for x in _members(declared))):
                return f"contradicts value={value.__name__}: correct it, or remove value="
        return None

    def _other_names(self) -> dict[str, object]:
        """Return what a string annotation may name besides the function's globals."""
        function = inspect.unwrap(self._function)
        module = getattr(function, "__globals__", {})
        names = dict(_USUAL_NAMES)
        if isinstance(self._value, type):
            names[self._value.__name__] = self._value
        names = {name: meaning for name, meaning in names.items() if name not in module}
        code = getattr(function, "__code__", None)
        frame = inspect.currentframe()
        while frame is not None and not any(each is code for each in frame.f_code.co_consts):
            frame = frame.f_back
        return names if frame is None or code is None else {**names, **frame.f_locals}


def _members(annotation: Any) -> list[Any]:
    """Return the alternatives of an annotation, with `Any` for an alias that cannot be resolved."""
    return [Any if _is_unresolved(each) else each for each in hints.alternatives_of(annotation)]


def _is_unresolved(member: Any) -> bool:
    return hints.is_alias(member) and hints.meaning_of(member) is member and not get_args(member)


def _item_of(annotation: Any) -> Any:
    """Return the item type if a list fits the annotation, or else None."""
    lists = (list, *(getattr(collections.abc, name) for name in _LIST_TYPES))
    for member in _members(annotation):
        container, item = get_origin(member) or member, (*get_args(member), Any)[0]
        if container in lists or (container is tuple and _is_undecoded(item)):
            return item
    return None


def _is_message(member: Any) -> bool:
    cls = get_origin(member) or member
    if not isinstance(cls, type):
        return False
    # An application may have a package `kafka` of its own, but no library's message is a model.
    is_of_library = module_name_of(cls).partition(".")[0] in _KAFKA_PACKAGES
    return (is_of_library and not hasattr(cls, "model_validate_json")) or all(
        callable(getattr(cls, name, None)) for name in ("value", "offset")
    )


def _names_message(annotation: Any) -> bool:
    return any(map(_is_message, _members(annotation)))


def _is_undecoded(annotation: Any) -> bool:
    """Return whether a message as it was consumed fits the annotation."""
    for member in _members(annotation):
        cls = get_origin(member) or member
        if cls is Message:
            payloads = [x for x in _members((*get_args(member), Any)[0]) if x is not NoneType]
            if payloads == [bytes] or any(map(_is_open, payloads)):
                return True
        elif _is_open(member) or _is_message(member) or getattr(cls, "_is_protocol", False):
            return True
    return False


def _is_open(member: Any) -> bool:
    return member is Any or member is object or isinstance(member, TypeVar)
