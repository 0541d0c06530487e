"""Notices that a test has replaced PyMongo's client, and so expects to reach no server.

saferetry's clients inherit from PyMongo's classes, and never call what has taken their names.
Production code replaces those names too, with a factory or a tracing agent's proxy, so a
replacement is refused only if there is a sign of a test.
"""

import inspect
import re
import sys
from functools import partial
from pathlib import Path
from traceback import walk_stack

from saferetry._client.driver.hooks import ClientHooks
from saferetry.errors import ConfigurationError

_TEST_MODULE = re.compile(r"mock|conftest|tests|test_\w+")


def refuse_if_mocked(driver_class: type) -> None:
    """Raise `ConfigurationError` if a mock has taken the place of this class of PyMongo's."""
    name = driver_class.__name__
    for module in ("pymongo", "pymongo.mongo_client", driver_class.__module__):
        if _is_mock(getattr(sys.modules.get(module), name, driver_class), driver_class):
            raise ConfigurationError(
                f"a test seems to have replaced {module}.{name}, but saferetry.{name} would "
                "ignore that and connect to the real server. Patch the name that your code calls, "
                f'such as "your_module.{name}" or "saferetry.{name}". If the replacement is not a '
                "mock, see saferetry's docs/testing.md#existing-mocks"
            )


def _is_mock(replacement: object, driver_class: type) -> bool:
    if isinstance(replacement, partial):
        return _is_mock(replacement.func, driver_class)
    if wrapped := getattr(replacement, "__wrapped__", None):
        return _is_mock(wrapped, driver_class)
    bases = getattr(replacement, "__mro__", ())
    if replacement is driver_class or ClientHooks in bases or _is_running(replacement):
        return False
    if driver_class in bases:  # a test's subclass may choose another server, or forbid any
        return _is_from_test_code(replacement)
    return "mongomock" in sys.modules or _is_from_test_code(replacement)


def _is_running(replacement: object) -> bool:
    """Return whether it is a factory that is itself asking for this client."""
    code = getattr(replacement, "__code__", None)
    return any(frame.f_code is code for frame, _ in walk_stack(inspect.currentframe()))


def _is_from_test_code(replacement: object) -> bool:
    """Return whether `unittest.mock` or a module of tests defines it, or its class."""
    module = str(getattr(replacement, "__module__", ""))
    file = getattr(sys.modules.get(module), "__file__", None) or ""  # the only name of a script
    return any(_TEST_MODULE.fullmatch(part) for part in (*module.split("."), Path(file).stem))
