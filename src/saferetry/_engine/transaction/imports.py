"""Runs a module that a handler loads outside its transaction, as if it had been imported eagerly.

A `lazy import`, or an import inside a function, can run a module's top level within a handler.
Python runs it only once, so no rerun would repeat the writes that a rollback has taken from it.
Code that a rerun does repeat, such as that of `exec`, `runpy` and `importlib.reload`, stays inside.

Python has no hook around a module's execution. A finder in `sys.meta_path` therefore asks the other
finders, and lends the module a loader that leaves the transaction.
"""

import functools
import sys
from collections.abc import Sequence
from contextvars import ContextVar
from importlib.machinery import ModuleSpec
from types import ModuleType

from saferetry._client.driver.binding import current_transaction
from saferetry._engine.transaction.importlib_bootstrap import OutsideLoader
from saferetry._engine.transaction.outside import outside_for_import

# Another finder may ask all the others too, and so this one again.
_sought_module = ContextVar[str | None]("saferetry_sought_module", default=None)


@functools.cache
def install_import_rule() -> None:
    """Put the finder before all others, once."""
    # Under `-X lazy_imports=all`, this loads what the finder and its loader use. They could not
    # load it themselves, because they would be asked for it.
    with outside_for_import():
        current_transaction.get()
        finder = _HandlerImportFinder(OutsideLoader)
    sys.meta_path.insert(0, finder)


class _HandlerImportFinder:
    """Answers only inside a handler, and then with what the finders after it say."""

    def __init__(self, loader_class: type[OutsideLoader]) -> None:
        self._loader_class = loader_class

    def find_spec(
        self, name: str, path: Sequence[str] | None = None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        if current_transaction.get() is None or _sought_module.get() == name:
            return None
        if name in sys.modules:  # a reload
            return None
        with _sought_module.set(name):
            spec = self._ask_later_finders(name, path, target)
        if spec is None or isinstance(spec.loader, self._loader_class):  # a finder may cache specs
            return spec
        if hasattr(spec.loader, "exec_module"):
            spec.loader = self._loader_class(spec.loader)
        return spec

    def _ask_later_finders(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None
    ) -> ModuleSpec | None:
        finders = list(sys.meta_path)
        if self not in finders:  # it was removed, but someone has kept the former list
            return None
        for finder in finders[finders.index(self) + 1 :]:
            if hasattr(finder, "find_spec") and (spec := finder.find_spec(name, path, target)):
                return spec
        return None
