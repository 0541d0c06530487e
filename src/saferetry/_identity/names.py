"""Handler names. Two functions that shared one would get each other's stored results."""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from types import FunctionType
from typing import Any
from uuid import UUID

from saferetry._driver.topology import namespace_of
from saferetry.errors import ConfigurationError

_UNKNOWN_PACKAGE = "*."  # precedes the name of a file that was run as a script
_MAIN_MODULES = ("__main__", "__mp_main__")  # the second is multiprocessing's
_CONSTANT_TYPES = (str, int, bytes, UUID, FunctionType, type)

# The handler that owns each (app, database, name) in this process.
_owners: dict[tuple[str, str | None, str], HandlerName] = {}


class HandlerName:
    """The name under which a function's idempotency records are stored.

    Attributes:
        name: the explicit name, or else the function's own.
        origin: the function's qualified name, for error messages.
    """

    def __init__(self, function: Callable[..., Any], explicit: str | None) -> None:
        qualified = _qualified_name(function, function.__globals__)
        self.name = explicit or function.__name__
        self.origin = (
            qualified.removeprefix(_UNKNOWN_PACKAGE)
            or f"{function.__module__}.{function.__qualname__}"
        )
        self._qualified = "" if explicit else qualified
        self._function = function
        self._constants = _captured_constants(function)
        self._was_called = False

    def resolve(self, instance: object) -> tuple[str, str]:
        """Return the name and the qualified name for a call on this object, or on None.

        A subclass does other work than the class that defines the method, and gets its own name.
        """
        if instance is None:
            return self.name, self._qualified
        owner = instance if isinstance(instance, type) else type(instance)
        function = self._function
        # Celery turns a function into a class of the same name.
        own_classes = (function.__qualname__.rpartition(".")[0], function.__name__)
        if owner.__module__ == function.__module__ and owner.__qualname__ in own_classes:
            return self.name, self._qualified
        module = getattr(sys.modules.get(owner.__module__), "__dict__", {})
        return f"{owner.__qualname__}.{self.name}", _qualified_name(owner, module)

    def claim(self, app: str, database: str | None) -> None:
        """Register the name. A function that is defined again, as in a notebook, takes it over.

        Raises:
            ConfigurationError: another function owns the name.
        """
        owner = _owners.get((app, database, self.name), self)
        if owner.origin != self.origin or (owner._was_called and self._is_sibling_of(owner)):
            raise ConfigurationError(
                f"{owner.origin} and {self.origin} are both called {self.name!r} in the app "
                f"{app!r} but do different work: one would get the other's results. Rename one "
                "(`once` also takes name=...), or pass what differs as an argument"
            )
        _owners[app, database, self.name] = self

    def check_ownership(self, app: str, database: str | None) -> None:
        """Check before a call that the function still owns its name.

        Raises:
            ConfigurationError: another has taken it over, as with two lambdas in one module.
        """
        owner = _owners[app, database, self.name]
        if owner._function.__code__ != self._function.__code__ or self._is_sibling_of(owner):
            raise ConfigurationError(
                f"two functions are called {self.origin}, and only the newest has the name "
                f"{self.name!r}: give each its own with name=..."
            )
        self._was_called = True

    def _is_sibling_of(self, other: HandlerName) -> bool:
        """Return whether one factory has made both functions, for different work."""
        has_same_code = self._function.__code__ == other._function.__code__
        return has_same_code and self._constants != other._constants


def is_same_function(qualified: str, other: str) -> bool:
    """Return whether two qualified names match. That of a script matches in any package."""
    return qualified == other or _is_script_of(qualified, other) or _is_script_of(other, qualified)


def _is_script_of(script: str, qualified: str) -> bool:
    if not script.startswith(_UNKNOWN_PACKAGE):
        return False
    return f".{qualified}".endswith(f".{script.removeprefix(_UNKNOWN_PACKAGE)}")


def _qualified_name(definition: Callable[..., Any], module: Mapping[str, Any]) -> str:
    """Return "module.name" for a function or class; empty in a notebook, which has no file."""
    module_name = definition.__module__
    if module_name in _MAIN_MODULES:
        module_name = getattr(module.get("__spec__"), "name", module_name)  # `python -m`
    if module_name in _MAIN_MODULES:
        file = module.get("__file__")
        module_name = f"{_UNKNOWN_PACKAGE}{Path(file).stem}" if file else ""
    return f"{module_name}.{definition.__qualname__}" if module_name else ""


def _captured_constants(function: Callable[..., Any]) -> dict[str, str]:
    """Return the simple values in a function's defaults and closure, which act like arguments."""
    values = dict(enumerate(function.__defaults__ or ())) | (function.__kwdefaults__ or {})
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # not assigned yet
            values[name] = cell.cell_contents
    return {
        str(name): repr(value)
        for name, value in values.items()
        if isinstance(value, _CONSTANT_TYPES) or namespace_of(value)
    }
