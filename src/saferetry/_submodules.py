"""Makes `from saferetry.collection import Collection` and its kind import PyMongo's modules."""

import sys
from importlib import import_module
from types import ModuleType

from saferetry import client

# PyMongo has these at the top level, and in its package for each API.
_API_MODULES = (
    "change_stream",
    "client_session",
    "collection",
    "command_cursor",
    "cursor",
    "database",
)
_SHARED_MODULES = (
    "client_options",
    "collation",
    "driver_info",
    "monitoring",
    "operations",
    "read_concern",
    "read_preferences",
    "results",
    "server_api",
    "server_description",
    "topology_description",
    "typings",
    "uri_parser",
    "write_concern",
)


def register_submodules() -> None:
    """Register PyMongo's common modules under saferetry's name."""
    # Not PyMongo's own packages, through which an import would reach the plain clients.
    for name in ("asynchronous", "synchronous"):
        package = ModuleType(f"saferetry.{name}")
        package.__path__ = []
        _register(name, package)
    for prefix in ("", "asynchronous.", "synchronous."):
        _register(f"{prefix}mongo_client", client)
        for name in _API_MODULES:
            _register(prefix + name, import_module(f"pymongo.{prefix}{name}"))
    for name in _SHARED_MODULES:
        _register(name, import_module(f"pymongo.{name}"))


def _register(name: str, module: ModuleType) -> None:
    path = f"saferetry.{name}"
    parent, _, attribute = path.rpartition(".")
    sys.modules[path] = module
    setattr(sys.modules[parent], attribute, module)
