"""Handler names. Two functions that shared one would get each other's stored results."""

import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from saferetry._base.objects import module_name_of
from saferetry._client.driver.types import Document
from saferetry._handlers.identity.definitions import definition_of, module_of
from saferetry.errors import ConfigurationError

_UNKNOWN_PACKAGE = "*."  # precedes the name of a file that was run as a script
_MAIN_MODULES = ("__main__", "__mp_main__")  # the second is multiprocessing's
_CORRECTED_FIELD = "function_v2"  # releases 0.5 to 0.15 wrote it, and `former` as "function"

# The handler that owns each (app, database, name) in this process, by the name of its module.
# A file that runs as a script and is also imported has two.
_owners: dict[tuple[str, str | None, str], dict[str, HandlerName]] = {}


@dataclass(frozen=True, slots=True)
class QualifiedName:
    """Tells a record's function from others of the same name.

    Attributes:
        text: "module.function"; empty if the handler was named explicitly and so may move.
        former: what releases up to 0.4 stored instead if they ran its file as a script.
    """

    text: str = ""
    former: str = ""

    def other_function_in(self, record: Document) -> str | None:
        """Return the function that has written a record, if that is not this one."""
        stored: str = record.get(_CORRECTED_FIELD) or record.get("function", "")
        if not (stored and self.text) or stored == self.text:
            return None
        return None if is_same_function(stored, self.text) or stored == self.former else stored


class HandlerName:
    """The name under which a function's idempotency records are stored.

    Attributes:
        name: the explicit name, or else the function's own.
        origin: the function's qualified name, for error messages.
    """

    def __init__(self, function: Callable[..., Any], explicit: str | None) -> None:
        self._module = module_of(function)
        self._spec = self._module.get("__spec__")  # a reload replaces it
        self._location = _qualified_name(function, self._module)
        self.name = explicit or function.__name__
        self.origin = (
            self._location.removeprefix(_UNKNOWN_PACKAGE)
            or f"{function.__module__}.{function.__qualname__}"
        )
        self._qualified = QualifiedName(
            "" if explicit else self._location,
            "" if explicit else _former_name(function),
        )
        self._function = function
        self._definition = definition_of(function)
        self._was_called = False

    def resolve(self, instance: object) -> tuple[str, QualifiedName]:
        """Return the name and the qualified name for a call on this object, or on None.

        A subclass does other work than the class that defines the method, and gets its own name.
        """
        if instance is None:
            return self.name, self._qualified
        owner = instance if isinstance(instance, type) else type(instance)
        function = self._function
        # Celery turns a function into a class of the same name.
        own_classes = (function.__qualname__.rpartition(".")[0], function.__name__)
        if module_name_of(owner) == function.__module__ and owner.__qualname__ in own_classes:
            return self.name, self._qualified
        module = getattr(sys.modules.get(module_name_of(owner)), "__dict__", {})
        return f"{owner.__qualname__}.{self.name}", QualifiedName(_qualified_name(owner, module))

    def claim(self, app: str, database: str | None) -> None:
        """Register the name. A function that is defined again, as in a notebook, takes it over.

        Raises:
            ConfigurationError: another function owns the name.
        """
        owners = _owners.setdefault((app, database, self.name), {})
        if owner := next(filter(self._conflicts_with, owners.values()), None):
            raise ConfigurationError(
                f"{owner.origin} and {self.origin} are both called {self.name!r} in the app "
                f"{app!r} but do different work: one would get the other's results. Rename the "
                "newer one (`once` also takes name=...): a new name forgets completed work"
            )
        owners[self._function.__module__] = self

    def check_ownership(self, app: str, database: str | None) -> None:
        """Check before a call that the function still owns its name.

        Raises:
            ConfigurationError: another has taken it over, as with two lambdas in one module.
        """
        owner = _owners[app, database, self.name][self._function.__module__]
        if (
            self._is_loaded_with(owner)
            and owner._definition != self._definition
            and not self._is_updated_to(owner)
        ):
            raise ConfigurationError(
                f"two functions are called {self.origin}, and only the newest has the name "
                f"{self.name!r}: give the one without completed work another name=..."
            )
        self._was_called = True

    def redefines(self, other: HandlerName) -> bool:
        """Return whether a second import or a reload of its file has defined a function again."""
        return (
            not self._is_loaded_with(other)
            and self._function.__qualname__ == other._function.__qualname__
            and _file_of(self._module) == _file_of(other._module)
        )

    def _is_updated_to(self, owner: HandlerName) -> bool:
        """Return whether IPython's autoreload has put the new definition into the old function.

        It reaches no local function. Two of those become equal if they share a loop's variable.
        """
        is_local = "<locals>" in self._function.__qualname__
        return not is_local and owner._definition == definition_of(self._function)

    def _conflicts_with(self, owner: HandlerName) -> bool:
        if owner.origin != self.origin:
            is_script = is_same_function(self._location, owner._location)
            return not (is_script and _file_of(self._module) == _file_of(owner._module))
        is_in_use = owner._was_called and self._is_loaded_with(owner)
        return is_in_use and self._definition.is_sibling_of(owner._definition)

    def _is_loaded_with(self, other: HandlerName) -> bool:
        """Return whether one execution of a module has defined both, and so they are two.

        A second import or a reload defines the same handler again, perhaps with other code.
        """
        return self._module is other._module and self._spec is other._spec


def is_same_function(qualified: str, other: str) -> bool:
    """Return whether two qualified names match. That of a script matches in any package."""
    return qualified == other or _is_script_of(qualified, other) or _is_script_of(other, qualified)


def _is_script_of(script: str, qualified: str) -> bool:
    if not script.startswith(_UNKNOWN_PACKAGE):
        return False
    return f".{qualified}".endswith(f".{script.removeprefix(_UNKNOWN_PACKAGE)}")


def _qualified_name(definition: Callable[..., Any], module: Mapping[str, Any]) -> str:
    """Return "module.name" for a function or class; empty in a notebook, which has no file."""
    module_name = module_name_of(definition)
    if module_name in _MAIN_MODULES:
        module_name = getattr(module.get("__spec__"), "name", module_name)  # `python -m`
    if module_name in _MAIN_MODULES:
        file = module.get("__file__")
        module_name = f"{_UNKNOWN_PACKAGE}{Path(file).stem}" if file else ""
    return f"{module_name}.{definition.__qualname__}" if module_name else ""


def _former_name(function: Callable[..., Any]) -> str:
    """Return the name that releases up to 0.4 gave a wrapped function when its file was a script.

    They took it for a function of its decorator's module, as in "contextlib.place".
    """
    module = function.__globals__
    if module.get("__name__") in (function.__module__, *_MAIN_MODULES):
        return ""
    spec = module.get("__spec__")
    return "" if spec is None else f"{spec.name}.{function.__qualname__}"


def _file_of(module: Mapping[str, Any]) -> Path:
    return Path(module.get("__file__") or "").resolve()
