"""Recognizes the sentinels of PEP 661, such as Pydantic's `MISSING`, which stand for no value."""

from typing import Any

from saferetry._base.objects import module_name_of

_MODULES = ("builtins", "typing_extensions")  # the first from Python 3.15 on


def is_sentinel(value: object) -> bool:
    """Return whether a value is a sentinel. Before 4.16, typing_extensions wrote `Sentinel`."""
    kind = type(value)
    return kind.__name__ in ("sentinel", "Sentinel") and module_name_of(kind) in _MODULES


def name_of_sentinel(sentinel: Any) -> str:
    """Return the name under which a sentinel was created, which its `repr` need not show."""
    name: str = getattr(sentinel, "__name__", None) or vars(sentinel)["_name"]
    return name
