"""Beanie's documents, links and query cache."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

from wrapt import wrap_function_wrapper

from saferetry._base.objects import is_instance
from saferetry._frameworks.odm_hooks import DocumentHooks, follow_creation, wrap_method

DOCUMENT_CLASS = ("beanie", "Document")
REVISION_FIELD = "revision_id"


def is_link(value: object) -> bool:
    """Return whether a value is a reference to a document that has not been fetched."""
    return is_instance(value, "beanie", "Link")


def patch(base: Any, hooks: DocumentHooks) -> None:
    """Report the saves and refreshes of its documents. Call this only once."""

    def save(original: Callable[..., object], document: Any, args: Any, kwargs: Any) -> object:
        # Without state management each save sends the whole document. Beanie 1 uses Motor.
        if document.use_state_management() and hasattr(document, "get_pymongo_collection"):
            hooks.on_save(document, lambda: document.get_pymongo_collection().database.client)
        return original(*args, **kwargs)

    def refreshing(document: Any, *, writes: bool) -> AbstractContextManager[None]:
        return hooks.refreshing(
            document,
            lambda: document.get_pymongo_collection().database.client,
            writes=writes,
            is_changed=lambda: document.get_saved_state() is not None and document.is_changed,
        )

    async def update(original: Callable[..., Any], document: Any, args: Any, kwargs: Any) -> object:
        with refreshing(document, writes=True):
            return await original(*args, **kwargs)

    async def sync(original: Callable[..., Any], document: Any, args: Any, kwargs: Any) -> None:
        with refreshing(document, writes=False):
            await original(*args, **kwargs)
        # Not `on_reloaded`: Beanie keeps its idea of what is stored, and so an undone save.
        hooks.on_synced(document)

    _bypass_cache(hooks)
    follow_creation(base, hooks.on_loaded)
    for method in ("insert", "replace", "save", "save_changes"):
        wrap_method(base, method, save)
    if hasattr(base, "get_pymongo_collection"):
        wrap_method(base, "update", update)  # also behind `set` and `inc`
        wrap_method(base, "sync", sync)


def _bypass_cache(hooks: DocumentHooks) -> None:
    """Keep handlers from reading or filling the query cache of models with `use_cache`.

    No rollback clears that cache, so a rerun or another caller would find undone writes in it.
    """

    def unless_in_handler(
        original: Callable[..., object], _cache: object, args: Any, kwargs: Any
    ) -> object:
        return None if hooks.handlers_transaction() else original(*args, **kwargs)

    for method in ("get", "set"):
        wrap_function_wrapper("beanie.odm.cache", f"LRUCache.{method}", unless_in_handler)
