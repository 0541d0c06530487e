"""The loader with which `imports` runs a module outside the handler's transaction.

This file's name matters. To find a `stacklevel`, `warnings` and `logging` skip the frames of files
whose names contain "importlib" and "_bootstrap". A module's warning thus points at its importer.
"""

import sys
from types import ModuleType
from typing import Any

import wrapt

from saferetry._engine.transaction.outside import outside_for_import

_ObjectProxy: Any = wrapt.ObjectProxy  # generic only for type checkers, and only in some versions


class OutsideLoader(_ObjectProxy):  # type: ignore[misc]  # untyped base
    """Stands in for a module's loader until the module runs."""

    def exec_module(self, module: ModuleType) -> None:
        loader, spec = self.__wrapped__, getattr(module, "__spec__", None)
        if getattr(module, "__loader__", None) is self:
            module.__loader__ = loader
        if spec is not None and spec.loader is self:
            spec.loader = loader
        if spec is not None and sys.modules.get(spec.name) is module:
            with outside_for_import():
                loader.exec_module(module)
        else:  # the handler runs a private copy, and its rerun will make another
            loader.exec_module(module)
