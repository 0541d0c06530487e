"""Who a record is: a handler's name, the key of a call, and what must be equal when it is called again."""

from __future__ import annotations

import contextlib
import inspect
import io
import sys
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from dataclasses import dataclass
from enum import Enum
from pathlib import Path
from types import FunctionType
from typing import Any
from uuid import UUID

from bson import ObjectId

from saferetry._joining import place_of
from saferetry._validation import require
from saferetry.client import AsyncMongoClient, MongoClient
from saferetry.errors import ConfigurationError
from saferetry.records.entries import STARTED, Record, fingerprint
from saferetry.records.once import Failure

Key = str | Callable[..., Any] | None
Exceptions = type[Exception] | tuple[type[Exception], ...]

_MAIN = ("__main__", "__mp_main__")  # modules that were started, the second one by multiprocessing
_TELLING = (str, int, bytes, UUID, FunctionType, type)
_names: dict[
    tuple[str, str | None, str], Handler
] = {}  # by app, database and name: whose it is in this process


class Handler:
    """A decorated function: who its records are."""

    def __init__(
        self,
        function: Callable[..., Any],
        key: Key,
        same: list[str] | tuple[str, ...] | None,
        retry_on: Exceptions,
        on_failure: Callable[[Failure], Any] | None,
        name: str | None,
    ) -> None:
        require(
            inspect.isfunction(function),
            f"saferetry decorates functions, not {type(function).__name__}: write it next to `def`, below other decorators. "
            "For an object's method, decorate a function that calls it",
        )
        self.name = name or function.__name__
        place = _place_of(function, function.__globals__)
        self.origin = (
            place.removeprefix(STARTED) or f"{function.__module__}.{function.__qualname__}"
        )
        self._place = "" if name else place
        self.function, self._surroundings, self.was_called = (
            function,
            _surroundings(function),
            False,
        )
        is_generator = inspect.isgeneratorfunction(function) or inspect.isasyncgenfunction(function)
        require(
            not is_generator,
            f"{self.origin} is a generator: it would write while its caller goes on. Return a list",
        )
        self.is_async = inspect.iscoroutinefunction(function)
        require(
            on_failure is None
            or (callable(on_failure) and inspect.iscoroutinefunction(on_failure) == self.is_async),
            f"{self.origin} and its on_failure must both be plain functions, or both `async def`",
        )
        self.retry_on = retry_on if isinstance(retry_on, tuple) else (retry_on,)
        are_exceptions = all(
            isinstance(each, type) and issubclass(each, Exception) for each in self.retry_on
        )
        require(
            are_exceptions, f"{self.origin}: retry_on takes types of exceptions, not {retry_on!r}"
        )
        is_key = key is None or isinstance(key, str) or callable(key)
        require(is_key, f"{self.origin}: key is a parameter's name or a function, not {key!r}")
        require(
            same is None or isinstance(same, list | tuple),
            f'{self.origin}: same takes names, as in same=("amount",)',
        )
        self._signature = inspect.signature(function)
        parameters = self._signature.parameters
        self.parameter = next(iter(parameters), "")
        self._signature_of_method = self._signature.replace(
            parameters=list(parameters.values())[1:]
        )
        for label, names in (("key", (key,) if isinstance(key, str) else ()), ("same", same or ())):
            for each in names:
                is_known, known = each in parameters, ", ".join(parameters)
                require(
                    is_known,
                    f"{self.origin}: {label} names {each!r}, which is no parameter of it ({known})",
                )
        self._key, self._same, self.on_failure = key, same, on_failure
        self._key_gets = self._arguments_of(key) if callable(key) else []

    def _arguments_of(self, key: Callable[..., Any]) -> list[str]:
        """Return the parameters that a function of the key gets: those that it names, or the first one under any name."""
        try:
            asked = [
                name
                for name, each in inspect.signature(key).parameters.items()
                if each.kind is not each.VAR_KEYWORD
            ]
        except (TypeError, ValueError):  # `str` and the like
            asked = ["_"]
        require(
            asked,
            f"{self.origin}: the function of its key must take an argument, or all keys would be the same",
        )
        known = list(self._signature.parameters)
        if unknown := [name for name in asked if name not in known]:
            if len(asked) > 1:
                raise ConfigurationError(
                    f"{self.origin}: the function of its key names {unknown[0]!r}, which is no parameter ({', '.join(known)})"
                )
            return []
        return asked

    def is_sibling_of(self, other: Handler) -> bool:
        """Tell whether a factory has made both, to do different work."""
        return (
            self.function.__code__ == other.function.__code__
            and self._surroundings != other._surroundings
        )

    def record_of(self, app: str, instance: Any, bound: inspect.BoundArguments, key: str) -> Record:
        """Return the record of a call. A subclass does other work than the class that has the method."""
        name, place, arguments = self.name, self._place, self._fingerprint(bound.arguments)
        kind, function = instance if isinstance(instance, type) else type(instance), self.function
        own = (
            function.__qualname__.rpartition(".")[0],
            function.__name__,
        )  # Celery makes a class of a function
        if instance is not None and (
            kind.__module__ != function.__module__ or kind.__qualname__ not in own
        ):
            module = getattr(sys.modules.get(kind.__module__), "__dict__", {})
            name, place = f"{kind.__qualname__}.{self.name}", _place_of(kind, module)
        return Record(app, name, key, arguments, place, () if self._same else _databases(instance))

    def check_client(self, client: Any) -> None:
        """Refuse a plain function with an `AsyncMongoClient`, and the reverse."""
        if self.is_async != isinstance(client, AsyncMongoClient) and isinstance(
            client, MongoClient | AsyncMongoClient
        ):
            kind, needed = (
                ("a coroutine function", "AsyncMongoClient")
                if self.is_async
                else ("a plain function", "MongoClient")
            )
            raise ConfigurationError(
                f"{self.origin} is {kind}: its app needs an {needed}".replace("an Mongo", "a Mongo")
            )

    def check_takes_one_argument(self) -> None:
        """Refuse a function that cannot be called with a message, or with a list of them."""
        try:
            self._signature.bind(None)
        except TypeError as exc:
            raise ConfigurationError(
                f"{self.origin} must take one argument, the message: {exc}. For a method decorate a function that calls it"
            ) from exc

    def bind(
        self, instance: Any, args: tuple[Any, ...], kwargs: dict[str, Any]
    ) -> inspect.BoundArguments:
        """Return the arguments by parameter, without a method's `self` and without defaults.

        Raises:
            TypeError: they do not fit, as a call would say.
            ConfigurationError: one can be read only once.
        """
        try:
            bound = (self._signature if instance is None else self._signature_of_method).bind(
                *args, **kwargs
            )
        except TypeError as exc:
            raise TypeError(f"{self.origin}: {exc}") from None
        for name, value in bound.arguments.items():
            if isinstance(value, Iterator | AsyncIterator | io.IOBase):
                raise ConfigurationError(
                    f"{self.origin}: {name} is a {type(value).__name__}, which can be read only once, and the handler may run "
                    "again: pass a list or bytes"
                )
        return bound

    def key_of(self, bound: inspect.BoundArguments) -> str:
        """Return the record's key as text."""
        if isinstance(self._key, str):
            default = self._signature.parameters[self._key].default
            value = bound.arguments.get(self._key, default)
        elif self._key is not None:
            given = {
                name: each.default for name, each in self._signature.parameters.items()
            } | bound.arguments
            by_name = {name: given[name] for name in self._key_gets}
            value = (
                self._key(**by_name) if by_name else self._key(next(iter(bound.arguments.values())))
            )
        else:
            value = next(iter(bound.arguments.values()), None)
            require(
                message_of(value),
                f"{self.origin} has no key, and its first argument is no Kafka message: @once(key=...)",
            )
        return _as_text(value, self.origin)

    def _fingerprint(self, arguments: Mapping[str, Any]) -> bytes:
        """Return what must be equal in a repeated call."""
        chosen: dict[str, Any] = {}
        for name, value in arguments.items():
            parameter = self._signature.parameters[name]
            if name == self._key:
                continue  # compared already, as text
            if self._same is None:
                is_default = parameter.default is not inspect.Parameter.empty and _is_equal(
                    value, parameter.default
                )
                if not is_default and (
                    parameter.kind not in (parameter.VAR_KEYWORD, parameter.VAR_POSITIONAL) or value
                ):
                    chosen[name] = value
            elif name in self._same:
                chosen[name] = value
        return fingerprint({name: _content(value) for name, value in chosen.items()})


@dataclass(frozen=True, slots=True)
class Message:
    """A Kafka message of any client library."""

    place: str
    content: dict[str, Any]


def message_of(value: Any) -> Message | None:
    """Read a message of confluent-kafka (methods), aiokafka or kafka-python (attributes), or FastStream; None: it is none."""
    if place_of(value) is not None:
        return None  # databases have every attribute
    value = getattr(value, "raw_message", value)
    names = ("topic", "partition", "offset", "key", "value", "timestamp")
    if not all(hasattr(value, name) for name in names):
        return None
    parts = {name: part() if callable(part := getattr(value, name)) else part for name in names}
    place = f"{parts['topic']}/{parts['partition']}/{parts['offset']}"
    if isinstance(
        parts["timestamp"], tuple
    ):  # confluent-kafka's, with its type: the others have the number alone
        parts["timestamp"] = parts["timestamp"][-1]
    return Message(place, {name: parts[name] for name in ("key", "value", "timestamp")})


def _content(value: Any) -> Any:
    """Return the content of a message, or of a list of them; all else as it is."""
    if isinstance(value, list) and value and message_of(value[0]):
        return [_content(each) for each in value]
    return message.content if (message := message_of(value)) else value


def _as_text(value: Any, origin: str) -> str:
    if message := message_of(value):
        return message.place
    if isinstance(value, Enum):
        value = value.value
    if isinstance(value, bytes):
        try:
            value = value.decode()
        except UnicodeDecodeError:
            value = value.hex()
    if (
        isinstance(value, str | int | UUID | ObjectId)
        and not isinstance(value, bool)
        and value != ""
    ):
        return str(value)
    kind = type(value).__name__ if value != "" else "empty"
    raise TypeError(
        f"{origin}: a key must be text, a whole number, a UUID, an ObjectId or bytes, not {kind}"
    )


def _is_equal(value: Any, default: Any) -> bool:
    try:
        return value is default or bool(value == default)
    except Exception:  # noqa: BLE001 - arrays
        return False


def _place_of(code: Any, module: Mapping[str, Any]) -> str:
    """Return "module.name", with `STARTED` before it if only a started file's name is known; nothing in a notebook."""
    name = code.__module__
    if name in _MAIN:
        name = getattr(module.get("__spec__"), "name", name)  # by `python -m`
    if name in _MAIN:
        file = module.get("__file__")
        name = file and f"{STARTED}{Path(file).stem}"
    return f"{name}.{code.__qualname__}" if name else ""


def claim_name(app: str, database: str | None, handler: Handler) -> None:
    """Give a name to a handler; a function that is decorated again, as in a notebook, takes it over.

    Raises:
        ConfigurationError: another function has it: one would get the other's results.
    """
    owner = _names.get((app, database, handler.name))
    if owner is not None and (
        owner.origin != handler.origin or (owner.was_called and owner.is_sibling_of(handler))
    ):
        raise ConfigurationError(
            f"{owner.origin} and {handler.origin} are both called {handler.name!r} in the app {app!r}, and do different work: "
            "one would get the other's results. Rename one (`once` also takes name=...), or pass what differs as an argument"
        )
    _names[app, database, handler.name] = handler


def check_name(app: str, database: str | None, handler: Handler) -> None:
    """Refuse a call of a function whose name another one has taken over, as with two lambdas in a module."""
    owner = _names[app, database, handler.name]
    if owner.function.__code__ != handler.function.__code__ or owner.is_sibling_of(handler):
        raise ConfigurationError(
            f"two functions are called {handler.origin}, and only the newest has the name {handler.name!r}: give each its own, "
            "with name=..."
        )
    handler.was_called = True


def _surroundings(function: Callable[..., Any]) -> dict[str, str]:
    """Return the plain values that a function has from the code around it: arguments in disguise, as in a factory."""
    found = dict(enumerate(function.__defaults__ or ())) | (function.__kwdefaults__ or {})
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not assigned yet
            found[name] = cell.cell_contents
    return {
        str(name): repr(value)
        for name, value in found.items()
        if isinstance(value, _TELLING) or place_of(value)
    }


def _databases(instance: Any) -> tuple[str, ...]:
    """Return the names of the databases that an object works with: an object for each tenant does other work."""
    places = map(place_of, getattr(instance, "__dict__", {}).values())
    return tuple({place.partition(".")[0] for place in places if place})
