"""mongoengine's documents."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from importlib import import_module
from typing import Any

from saferetry._frameworks.odm_hooks import DocumentHooks, follow_creation, wrap_method

DOCUMENT_CLASS = ("mongoengine.base", "BaseDocument")
PART_CLASS = ("mongoengine.base.datastructures", "StrictDict")
PATCHED_CLASS = ("mongoengine", "Document")


def patch(base: Any, hooks: DocumentHooks) -> None:
    """Report the saves and refreshes of its documents. Call this only once."""

    def save(original: Callable[..., object], document: Any, args: Any, kwargs: Any) -> object:
        hooks.on_save(document, lambda: document._get_db().client)
        return original(*args, **kwargs)

    def insert(original: Callable[..., object], queryset: Any, args: Any, kwargs: Any) -> object:
        given = args[0] if args else kwargs.get("doc_or_docs")
        for document in given if isinstance(given, list | tuple) else [given]:
            if isinstance(document, base):
                hooks.on_save(document, lambda: queryset._collection.database.client)
        return original(*args, **kwargs)

    def refreshing(document: Any, *, writes: bool) -> AbstractContextManager[None]:
        return hooks.refreshing(
            document,
            lambda: document._get_db().client,
            writes=writes,
            is_changed=lambda: bool(document._get_changed_fields()),
        )

    def modify(original: Callable[..., object], document: Any, args: Any, kwargs: Any) -> object:
        with refreshing(document, writes=True):
            return original(*args, **kwargs)

    def reload(original: Callable[..., object], document: Any, args: Any, kwargs: Any) -> object:
        with refreshing(document, writes=False):
            result = original(*args, **kwargs)
        if not any(isinstance(each, str) for each in args):  # or only those fields were loaded
            hooks.on_reloaded(document)
        return result

    follow_creation(base, hooks.on_loaded)
    wrap_method(base, "save", save)
    wrap_method(base, "reload", reload)
    wrap_method(base, "modify", modify)
    wrap_method(import_module("mongoengine.queryset.base").BaseQuerySet, "insert", insert)
