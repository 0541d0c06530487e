"""Finds the line of the application that has caused an operation or an error."""

import inspect
import sysconfig
import traceback
from collections.abc import Callable, Iterable
from itertools import takewhile
from pathlib import PurePath
from types import FrameType

from saferetry._engine.transaction import context

_STANDARD_LIBRARY = sysconfig.get_path("stdlib")
_INSTALLED = frozenset({"site-packages", "dist-packages"})
# These carry every operation, and may be installed anywhere, as by `pip install --target`.
_CLIENT_PACKAGES = frozenset({"bson", "gridfs", "mongomock", "pymongo", "saferetry", "wrapt"})
# The frames beyond these modules are those of the handler's caller, or of whatever runs the loop.
_BOUNDARIES = (context.__name__, "asyncio.events")


class LineFinder:
    """Gives lines as `file:number`, and passes over the frames of libraries.

    Args:
        function: the handler, if it is known. Its package counts as the application even if it is
            installed. Its first line stands in where the application has no frame, as in a task
            that consists of one PyMongo call.

    Attributes:
        definition: that first line.
    """

    def __init__(self, function: Callable[..., object] | None) -> None:
        function = None if function is None else inspect.unwrap(function)
        self._package = _package_of(getattr(function, "__module__", None))
        code = getattr(function, "__code__", None)
        self.definition = f"{code.co_filename}:{code.co_firstlineno}" if code else "unknown line"

    def current(self) -> str:
        """Return the innermost line of the application that is running within the handler."""
        stack = traceback.walk_stack(inspect.currentframe())
        return self._first_of(takewhile(lambda each: _module_of(each[0]) not in _BOUNDARIES, stack))

    def origin_of(self, error: BaseException) -> str:
        """Return the innermost line of the application that an error has passed through."""
        while isinstance(error, BaseExceptionGroup):
            error = error.exceptions[0]
        if isinstance(error, RuntimeError) and isinstance(error.__cause__, StopIteration):
            error = error.__cause__  # which Python has replaced, without its frames (PEP 479)
        return self._first_of(reversed(list(traceback.walk_tb(error.__traceback__))))

    def _first_of(self, frames: Iterable[tuple[FrameType, int]]) -> str:
        for frame, number in frames:
            if self._is_applications(frame):
                return f"{frame.f_code.co_filename}:{number}"
        return self.definition

    def _is_applications(self, frame: FrameType) -> bool:
        package = _package_of(_module_of(frame))
        file = PurePath(frame.f_code.co_filename)
        if package in _CLIENT_PACKAGES or file.name.startswith("<"):  # generated code has no file
            return False
        is_library = _INSTALLED.intersection(file.parts) or file.is_relative_to(_STANDARD_LIBRARY)
        return package == self._package or not is_library


def _module_of(frame: FrameType) -> object:
    return frame.f_globals.get("__name__")


def _package_of(module: object) -> str:
    return str(module).partition(".")[0]
