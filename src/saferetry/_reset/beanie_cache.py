"""Keeps handlers away from the query cache of Beanie's models with `use_cache`.

No rollback clears that cache, so a rerun or another caller would find undone writes in it.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from wrapt import wrap_function_wrapper

from saferetry._driver.binding import current_transaction


def bypass_in_handlers() -> None:
    """Patch the cache, so that a handler neither reads nor fills it. Call this only once."""
    for method in ("get", "set"):
        wrap_function_wrapper("beanie.odm.cache", f"LRUCache.{method}", _unless_in_handler)


def _unless_in_handler(
    original: Callable[..., object], _cache: object, args: Any, kwargs: Any
) -> object:
    return None if current_transaction.get() else original(*args, **kwargs)
