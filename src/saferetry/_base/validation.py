"""Validation of user input and optional dependencies."""

import re
from collections.abc import Iterator
from contextlib import contextmanager

from saferetry.errors import ConfigurationError

BOOLEANS = {
    **dict.fromkeys(("1", "true", "t", "yes", "y", "on"), True),
    **dict.fromkeys(("0", "false", "f", "no", "n", "off"), False),
}
_WITH_EXPONENT = re.compile(r"\d(\.\d+)?e\+\d\d")


def require(condition: object, message: str) -> None:
    """Raise a `ConfigurationError` with this message unless the condition is true."""
    if not condition:
        raise ConfigurationError(message)


def is_positive_int(value: object) -> bool:
    """Return whether the value is an integer of at least 1, and not a bool."""
    return isinstance(value, int) and value >= 1 and value is not True


def is_positive_number(value: object) -> bool:
    """Return whether the value is an integer or a float above 0, and not a bool."""
    return isinstance(value, int | float) and value > 0 and value is not True


def without_exponent(text: str) -> str:
    """Turn "1.8e+06", which is how Helm writes 1800000, into digits. Any other text stays."""
    if _WITH_EXPONENT.fullmatch(text) and float(text).is_integer():
        return str(int(float(text)))
    return text


def install_hint(name: str) -> str:
    """Return instructions for installing an extra."""
    # saferetry is not on PyPI, where its name could belong to somebody else's package.
    return (
        f"run `pip install '.[{name}]'` in a clone of saferetry. With uv or Poetry, repeat your "
        f"`uv add` or `poetry add` with {name} among the extras, as in '/path/to/clone[{name}]'"
    )


@contextmanager
def extra(name: str) -> Iterator[None]:
    """Turn a failed import into a `ConfigurationError` that names the extra to install."""
    try:
        yield
    except ModuleNotFoundError as exc:
        raise ConfigurationError(f"{exc.name} is not installed: {install_hint(name)}") from exc
