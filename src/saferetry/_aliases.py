"""The former spellings of public names. They work for ever, and without a warning.

Type checkers cannot read `NEW_NAMES`, so each former name is also declared once: the keywords and
the method here, the setting's field in `settings`, and the error class in `errors`.
"""

from __future__ import annotations

import dataclasses
import functools
import inspect
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Protocol, TypedDict, TypeVar, cast

from saferetry._base.signatures import signature_of
from saferetry.errors import ConfigurationError

if TYPE_CHECKING:
    from saferetry._runtime.status import PartitionStatus

F = TypeVar("F", bound=Callable[..., Any])
T = TypeVar("T")

NEW_NAMES = {
    "together": "max_batch_size",
    "stop_after": "max_consecutive_failures",
    "record_ms": "handler_retry_ms",
    "SAFERETRY_RECORD_MS": "SAFERETRY_HANDLER_RETRY_MS",
    "RefusedInRecordError": "TransactionUsageError",
    "health": "partitions",
    "replay": "seek",
}
FORMER_NAMES = {new: former for former, new in NEW_NAMES.items()}


def new_name(name: str) -> str:
    """Return the documented spelling of any name."""
    return NEW_NAMES.get(name, name)


@dataclasses.dataclass(frozen=True)
class Conflict:
    """Stands for the value of something that was given under both names, differently."""

    message: str


def value_of(name: str, given: Mapping[str, object]) -> object:
    """Return what `given` has under a new name or its former one: a value, None or a `Conflict`."""
    former = FORMER_NAMES.get(name, name)
    if name not in given:
        return given.get(former)
    if former in given and given[former] != given[name]:
        return Conflict(
            f"{name}={given[name]!r} contradicts {former}={given[former]!r}, which is its former "
            f"name: remove {former}"
        )
    return given[name]


# Keyword arguments


class TopicKeywords(TypedDict, total=False):
    """The former keywords of `App.topic`."""

    together: int
    stop_after: int | None


# Passing one of these equals omitting it: with `batch=True`, `together=1` means 500 messages.
_FORMER_DEFAULTS = {"together": 1, "stop_after": 10}


def accept_former_keywords(function: F) -> F:
    """Translate a function's former keywords, and list them in place of its last, `**` one."""
    signature = signature_of(function)
    *parameters, _ = signature.parameters.values()
    defaults = {
        former: default
        for former, default in _FORMER_DEFAULTS.items()
        if NEW_NAMES[former] in signature.parameters
    }
    parameters += [
        inspect.Parameter(former, inspect.Parameter.KEYWORD_ONLY, default=default)
        for former, default in defaults.items()
    ]
    names = {parameter.name for parameter in parameters}

    @functools.wraps(function)
    def translate(*args: object, **kwargs: object) -> object:
        if unknown := kwargs.keys() - names:
            raise TypeError(
                f"{function.__qualname__}() got an unexpected keyword argument {min(unknown)!r}"
            )
        for former in defaults.keys() & kwargs.keys():
            value = value_of(NEW_NAMES[former], kwargs)
            if isinstance(value, Conflict):
                raise ConfigurationError(value.message)
            del kwargs[former]
            if type(value) is not int or value != defaults[former]:
                kwargs[NEW_NAMES[former]] = value
        return function(*args, **kwargs)

    vars(translate)["__signature__"] = signature.replace(parameters=parameters)
    return cast("F", translate)


# Settings
#
# A renamed setting's dataclass field keeps its former name, so that `fields`, `asdict` and pickles
# are the same in all releases. The new name is translated to it.


class _CopiedValue(int):
    """A value that was read from a field with a former name.

    `dataclasses.replace` passes it on beside the caller's value for the new name, which must win.
    """

    def __reduce__(self) -> tuple[type[int], tuple[int]]:
        return int, (int(self),)


def _plain(value: object) -> object:
    return int(value) if isinstance(value, _CopiedValue) else value


class AcceptsNewNames(type):
    """Translates a dataclass's arguments; as a metaclass, also those of its subclasses."""

    @property
    def __signature__(cls) -> inspect.Signature:
        """The constructor's, with the new names. `help` would otherwise show that of `__call__`."""
        _, *parameters = signature_of(cast("Any", cls).__init__).parameters.values()
        names = {each.name for each in parameters}
        return inspect.Signature(
            [
                each if new_name(each.name) in names else each.replace(name=new_name(each.name))
                for each in parameters
            ]
        )

    # With any other return type, pyright would not check the arguments against `__init__`.
    def __call__(cls: type[T], *args: Any, **kwargs: Any) -> T:
        for name in FORMER_NAMES.keys() & kwargs.keys():
            former = FORMER_NAMES[name]
            if former not in cast("Any", cls).__dataclass_fields__:
                continue
            if isinstance(kwargs.get(former), _CopiedValue):
                del kwargs[former]
            kwargs[former] = value_of(name, kwargs)
            del kwargs[name]
        return cast("T", super(AcceptsNewNames, cast("Any", cls)).__call__(*args, **kwargs))


def add_new_attributes(cls: type[T]) -> type[T]:
    """Give each renamed field of a dataclass with slots an attribute with the new name."""
    for former in NEW_NAMES.keys() & vars(cls).keys():
        _add_new_attribute(cls, former)
    return cls


def _add_new_attribute(cls: type, former: str) -> None:
    slot = vars(cls)[former]

    def read(instance: object) -> object:
        value = slot.__get__(instance)
        return _CopiedValue(value) if type(value) is int else value

    def write(instance: object, value: object) -> None:
        slot.__set__(instance, _plain(value))

    setattr(cls, former, property(read, write))
    setattr(cls, NEW_NAMES[former], property(lambda instance: _plain(getattr(instance, former))))


# Methods


class _HasPartitions(Protocol):
    def partitions(self) -> list[PartitionStatus]: ...


def health(self: _HasPartitions) -> list[dict[str, Any]]:
    """Return `App.partitions` as the dicts of release 0.3."""
    return [
        {
            "partition": f"{status.topic}/{status.partition}",
            "lag": status.lag or 0,
            "at_work": status.seconds_in_flight,
            "rests": status.paused,
            "moved": status.seconds_since_progress,
        }
        for status in self.partitions()
    ]
