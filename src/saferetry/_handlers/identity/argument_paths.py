"""The paths in `key=` and `same=`, such as "order.id", which lead from a parameter to a value."""

import inspect
from collections.abc import Mapping
from typing import Any

from saferetry._base.blame import UnusableValueError
from saferetry._base.objects import is_cached_property
from saferetry._base.validation import require
from saferetry._error_details import free_of_data
from saferetry._values.models import is_mere_model_class
from saferetry._values.sentinels import is_sentinel


class ArgumentPath:
    """A parameter's name, followed by attributes or by the keys of mappings.

    Args:
        text: the path as the option spells it.
        signature: the handler's signature.
        origin: the handler's name for error messages.
        option: "key" or "same".

    Attributes:
        text: the path as the option spells it.
        parameter: its first name.
        steps: its other names.

    Raises:
        ConfigurationError: the handler has no such parameter.
    """

    def __init__(self, text: str, signature: inspect.Signature, origin: str, option: str) -> None:
        self.text = text
        self.parameter, *self.steps = text.split(".")
        self._origin = origin
        require_parameter(self.parameter, signature, f"{origin}: {option}")

    def key_in(self, argument: object) -> object:
        """Return the value for an idempotency key.

        Raises:
            TypeError: the argument has nothing at this path.
        """
        return self._follow(argument, self.steps)

    def owner_in(self, argument: object) -> object:
        """Return the object in which `key_in` takes its last step, and raise as that does."""
        return self._follow(argument, self.steps[:-1])

    def compared_in(self, argument: object) -> object:
        """Return the value for `same=`.

        A path through None, such as a deleted row, gives None. One through a sentinel, such as a
        part that a PATCH omits, gives that sentinel.

        Raises:
            UnusableValueError: the argument has nothing at this path.
        """
        return self._compared_at(argument, self.steps)

    def leads_through_sentinel(self, argument: object) -> bool:
        """Return whether `compared_in` meets a sentinel before its last step."""
        return is_sentinel(self._compared_at(argument, self.steps[:-1]))

    def _compared_at(self, value: object, steps: list[str]) -> object:
        for step in steps:
            if value is None:
                break
            try:
                value = _member_of(value, step)
            except KeyError, AttributeError:
                if is_sentinel(value):
                    break
                problem = self._explain("same names", value, step)
                raise free_of_data(UnusableValueError(problem)) from None
        return value

    def _follow(self, value: object, steps: list[str]) -> object:
        for step in steps:
            try:
                value = _member_of(value, step)
            except KeyError, AttributeError:
                problem = self._explain("the idempotency key is", value, step)
                raise free_of_data(TypeError(problem)) from None
        return value

    def _explain(self, subject: str, value: object, step: str) -> str:
        return (
            f"{self._origin}: {subject} {self.text!r}, but the {type(value).__name__} has no "
            f"{step!r}"
        )


def is_path(value: object) -> bool:
    """Return whether a value is spelled like a path."""
    return isinstance(value, str) and all(value.split("."))


def require_parameter(name: str, signature: inspect.Signature, option: str) -> None:
    """Raise a `ConfigurationError` if an option names a parameter that the handler lacks."""
    require(
        name in signature.parameters,
        f"{option} names {name!r}, which is not a parameter ({', '.join(signature.parameters)})",
    )


def _member_of(value: Any, name: str) -> object:
    """Return an object's attribute, or a mapping's item, or else that mapping's property."""
    kind: type = type(value)
    # The first two checks are faster, and settle nearly all values.
    if kind is dict or (not is_mere_model_class(kind) and isinstance(value, Mapping)):
        try:
            return value[name]
        except KeyError:
            # Not any attribute: a missing item named "items" or "values" would give a method.
            is_property = isinstance(getattr(kind, name, None), property)
            if not (is_property or is_cached_property(value, name)):
                raise
    return getattr(value, name)
