"""Lets the tests and the benchmarks import a release before 0.19 by today's private paths.

Those releases have no parts: today's `saferetry._client.retry` is their `saferetry._retry`. Delete
this module when no comparison needs such a release any more.
"""

import re
import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

_IN_A_PART = re.compile(r"saferetry\._(?:client|engine|handlers|worker|tools)(?:\.(.+))?")


class _EarlierPaths:
    """An import hook that answers a module's path of today with the earlier release's module."""

    def __init__(self, library: Path) -> None:
        self._library = library

    def find_spec(self, name: str, *_context: object) -> ModuleSpec | None:
        match = _IN_A_PART.fullmatch(name)
        # An unpacked release is given today's `_tools/lab`, which is imported as usual.
        if not match or self._library.joinpath(*name.split(".")[1:3]).exists():
            return None
        if not match[1]:
            return ModuleSpec(name, None, is_package=True)
        earlier = "saferetry._" + re.sub(r"^objects\b", "reset", match[1])
        return ModuleSpec(name, self, loader_state=earlier)

    def create_module(self, _spec: ModuleSpec) -> None:
        return None

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(module.__spec__.loader_state)


def support_earlier_layout() -> None:
    """Install the hook if the saferetry on the path needs it. This does not import saferetry."""
    spec = find_spec("saferetry")
    library = spec and spec.origin and Path(spec.origin).parent
    if library and not (library / "_client").exists():
        sys.meta_path.insert(0, _EarlierPaths(library))
