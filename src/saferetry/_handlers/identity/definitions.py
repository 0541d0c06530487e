"""What a function does, as far as its code and the values that it has captured tell."""

import re
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from types import CodeType, FunctionType
from typing import Any
from uuid import UUID

from saferetry._base.closures import closure_of
from saferetry._base.objects import module_name_of
from saferetry._client.driver.topology import namespace_of

_CONSTANT_TYPES = (str, int, bytes, UUID, FunctionType, type)
_ADDRESS = re.compile(r" at 0x[0-9a-fA-F]+")  # as in the default `repr` of a client's listener
# An application factory creates a client and an app anew, for the same work.
_SERVICE_PACKAGES = ("pymongo", "saferetry")


@dataclass(frozen=True, slots=True)
class Definition:
    """A function together with the decorators around it.

    Attributes:
        code: that of each decorator's wrapper, and last that of the function.
        constants: the simple values in their defaults and closures, which act like arguments.
    """

    code: tuple[CodeType, ...]
    constants: tuple[object, ...]

    def is_sibling_of(self, other: Definition) -> bool:
        """Return whether one factory has made both functions, for different work."""
        return self.code == other.code and self.constants != other.constants


def definition_of(function: Callable[..., Any]) -> Definition:
    """Describe a function as it is now."""
    layers = _layers_of(function)
    constants = [
        (name, _describe(value, [*layers]))
        for layer in layers
        for name, value in captured_by(layer).items()
        if isinstance(value, _CONSTANT_TYPES) or namespace_of(value)
    ]
    return Definition(tuple(layer.__code__ for layer in layers), tuple(constants))


def module_of(function: Callable[..., Any]) -> Mapping[str, Any]:
    """Return the globals of the module that defines a function. A wrapper has its decorator's."""
    modules = [layer.__globals__ for layer in reversed(_layers_of(function))]
    modules.append(getattr(sys.modules.get(function.__module__), "__dict__", {}))
    own = (each for each in modules if each.get("__name__") == function.__module__)
    return next(own, function.__globals__)


def _layers_of(function: Any) -> list[Any]:
    layers: list[Any] = []
    while isinstance(function, FunctionType) and not any(function is each for each in layers):
        layers.append(function)
        function = getattr(function, "__wrapped__", None)
    # A proxy, as of a second `@app.topic`, only shows the code of the function that it wraps.
    return [layer for layer in layers if type(layer) is FunctionType]


def captured_by(function: Callable[..., Any]) -> dict[object, object]:
    """Return the values in a function's defaults and closure."""
    values: dict[object, object] = dict(enumerate(function.__defaults__ or ()))
    values.update((function.__kwdefaults__ or {}).items())
    values.update(closure_of(function).items())
    return values


def _describe(value: Any, seen: list[Any]) -> object:
    """Return what is equal for two values that make a handler do the same work.

    A helper function is described by its code and by all that it has captured. Of an object that
    may hold anything, such as a configuration, only its identity is known.
    """
    if isinstance(value, FunctionType):
        if any(value is each for each in seen):
            return value.__qualname__
        seen.append(value)
        captured = captured_by(value).items()
        return value.__code__, [(name, _describe(each, seen)) for name, each in captured]
    if isinstance(value, (*_CONSTANT_TYPES, float)):
        return repr(value)
    if namespace_of(value):
        return _ADDRESS.sub("", repr(value))
    is_service = module_name_of(type(value)).partition(".")[0] in _SERVICE_PACKAGES
    return type(value) if is_service else id(value)
