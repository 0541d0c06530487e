"""ODMantic's documents, which an engine saves."""

from collections.abc import Callable
from importlib import import_module
from typing import Any

from saferetry._frameworks.odm_hooks import DocumentHooks, follow_creation, wrap_method

DOCUMENT_CLASS = ("odmantic", "Model")
PATCHED_CLASS = ("odmantic", "SyncEngine")


def patch(engine_class: Any, hooks: DocumentHooks) -> None:
    """Report the saves of its documents. Call this only once."""

    def save(original: Callable[..., object], engine: Any, args: Any, kwargs: Any) -> object:
        hooks.on_save(args[0], lambda: engine.client)
        return original(*args, **kwargs)

    follow_creation(import_module("odmantic.model").Model, hooks.on_loaded)
    if hasattr(engine_class, "_save"):  # unlike `save`, it also sees referenced documents
        wrap_method(engine_class, "_save", save)
