"""Checks of what users give, each with one clear error."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from saferetry.errors import ConfigurationError


def require(is_usable: object, text: str) -> None:
    """Raise a `ConfigurationError` with this text, unless something is usable."""
    if not is_usable:
        raise ConfigurationError(text)


def is_count(value: object) -> bool:
    """Tell whether a value is a whole number from 1."""
    return isinstance(value, int) and value >= 1 and value is not True


def install_hint(name: str) -> str:
    """Say how to install an extra. saferetry is not on PyPI, where its name could belong to somebody else's package."""
    return f"run `pip install '.[{name}]'` in a clone of saferetry"


@contextmanager
def extra(name: str) -> Iterator[None]:
    """Name the extra to install where an import in this context fails."""
    try:
        yield
    except ModuleNotFoundError as exc:
        raise ConfigurationError(f"{exc.name} is not installed: {install_hint(name)}") from exc
