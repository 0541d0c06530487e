"""What the type of a topic's payload says about the paths in `key=` and `same=`.

A misspelt path would fail every message, so it is refused when the handler is defined. That needs
proof: a path passes if the type is anything but a model whose attributes are all declared.
"""

import contextlib
from collections.abc import Callable, Mapping, Sequence
from dataclasses import MISSING
from types import NoneType
from typing import Annotated, Any, get_args, get_origin

from saferetry._base.objects import is_instance
from saferetry._base.validation import require
from saferetry._error_details import free_of_data
from saferetry._handlers.identity.argument_paths import ArgumentPath
from saferetry._values.hints import alternatives_of, meaning_of
from saferetry._values.models import (
    dataclass_fields,
    is_mere_model_class,
    is_pydantic_class,
    is_pydantic_model,
    pydantic_fields,
)
from saferetry._values.protobuf import is_protobuf_class, lacks_field
from saferetry._values.sentinels import is_sentinel
from saferetry.errors import ConfigurationError

_MAX_WRAPPERS = 10  # around one type; an alias may refer to itself


def check_path(path: ArgumentPath, annotation: Any, subject: str) -> None:
    """Raise a `ConfigurationError` if no value of this type has anything at the path."""
    for count, step in enumerate(path.steps):
        owners = _types_at(annotation, path.steps[:count])
        if owners and all(_lacks(owner, step) for owner in owners):
            names = dict.fromkeys(name for owner in owners for name in _fields_of(owner))
            raise ConfigurationError(
                f"{subject} names {path.text!r}, but "
                f"{' | '.join(owner.__name__ for owner in owners)} has no {step!r}. Its fields "
                f"are: {', '.join(names)}"
            )


def check_key_path(path: ArgumentPath, annotation: Any, subject: str) -> None:
    """Like `check_path`, and also refuse a path that ends at a model, which is no key."""
    check_path(path, annotation, subject)
    ends = _types_at(annotation, path.steps)
    require(
        not (ends and all(map(_is_closed, ends))),
        f"{subject} names {path.text!r}, which is a whole model: name its ID, as in "
        f'"{path.text}.id"',
    )


class DefaultedKeys:
    """Finds the messages that lack their key, although a default has hidden that.

    A default factory would give each copy another key. A constant, such as the 0 of an unset
    Protobuf field, would give all such messages the same.

    Args:
        paths: Those of `key=`. One of several may have a constant, such as a default tenant.
        annotation: The type of the payload.
        origin: The handler's name for error messages.
        key_of: Derives the key of a decoded value.

    Raises:
        ConfigurationError: The default is that of a dataclass, which cannot tell if it was used.
    """

    def __init__(
        self,
        paths: Sequence[ArgumentPath],
        annotation: Any,
        origin: str,
        key_of: Callable[[object], str],
    ) -> None:
        self._origin = origin
        self._all_paths = paths
        self._paths = []
        # Only a Protobuf message that has the key of an empty one needs a closer look.
        self._empty_keys: set[str] = set()
        for kind in filter(is_protobuf_class, _types_at(annotation, ()) if paths else ()):
            with contextlib.suppress(Exception):  # such as for an empty string, which is no key
                self._empty_keys.add(key_of(kind()))
        for path in paths:
            owners = [
                owner
                for owner in _types_at(annotation, path.steps[:-1])
                if path.steps and _has_default(owner, path.steps[-1], or_constant=len(paths) == 1)
            ]
            for owner in owners:
                require(
                    is_pydantic_class(owner),
                    f"{origin}: key names {path.text!r}, but {owner.__name__} has a default for "
                    "it, which would become the key of a message that has none: remove the default",
                )
            if owners:
                self._paths.append(path)

    def check(self, argument: object, key: str) -> None:
        """Raise `TypeError` if the key of a decoded value did not come from its payload."""
        for path in self._paths:
            owner: Any = path.owner_in(argument)
            name = path.steps[-1]
            is_field = is_pydantic_model(owner) and name in pydantic_fields(type(owner))
            if is_field and name not in owner.model_fields_set:
                raise self._error_for(path)
        if key in self._empty_keys and all(lacks_field(argument, x.steps) for x in self._all_paths):
            raise self._error_for(self._all_paths[-1])

    def _error_for(self, path: ArgumentPath) -> Exception:
        problem = (
            f"{self._origin}: the idempotency key is {path.text!r}, which this message lacks. A "
            "field's default cannot tell its duplicates from other messages"
        )
        return free_of_data(TypeError(problem))


def _types_at(annotation: Any, steps: Sequence[str]) -> list[Any]:
    """Return the types that the value at a path can have, if it has one; `Any` if unknown."""
    kinds = _present_types(annotation)
    for step in steps:
        kinds = [
            each
            for kind in kinds
            if not _lacks(kind, step)
            for each in _present_types(_annotation_of(kind, step))
        ]
    return kinds


def _present_types(annotation: Any) -> list[Any]:
    """Return the alternatives of an annotation, without None and sentinels."""
    alternatives = alternatives_of(annotation)
    return [each for each in alternatives if each is not NoneType and not is_sentinel(each)]


def _annotation_of(kind: Any, name: str) -> Any:
    field = _fields_of(kind).get(name) if _is_model(kind) else None
    if field is None:
        return Any
    return field.annotation if is_pydantic_class(kind) else field.type


def _is_model(kind: Any) -> bool:
    return isinstance(kind, type) and is_mere_model_class(kind)


def _fields_of(kind: type) -> Mapping[str, Any]:
    return pydantic_fields(kind) if is_pydantic_class(kind) else dataclass_fields(kind)


def _is_closed(kind: Any) -> bool:
    """Return whether a type is a model whose instances have only what it declares."""
    if not _is_model(kind) or kind.__subclasses__():
        return False
    own_classes = [base for base in kind.__mro__ if not base.__module__.startswith("pydantic.")]
    hooks = ("__getattr__", "__post_init__", "model_post_init")
    config = getattr(kind, "model_config", None) or getattr(kind, "__pydantic_config__", None) or {}
    return config.get("extra") != "allow" and not any(
        hook in vars(base) for base in own_classes for hook in hooks
    )


def _lacks(kind: Any, name: str) -> bool:
    return _is_closed(kind) and name not in _fields_of(kind) and name not in dir(kind)


def _has_default(kind: Any, name: str, *, or_constant: bool) -> bool:
    """Return whether a field has a default that would pass for a key."""
    field = _fields_of(kind).get(name) if _is_model(kind) else None
    if field is None:
        return False
    declarations = [field.default if _is_field_info(field.default) else field]  # in a dataclass
    annotation = _annotation_of(kind, name)
    # Pydantic applies a default in an alias's `Annotated[...]`, but leaves it out of the field.
    for _ in range(_MAX_WRAPPERS):
        if get_origin(meaning := meaning_of(annotation)) is Annotated:
            annotation, *metadata = get_args(meaning)
            declarations += filter(_is_field_info, metadata)
    return any(_declares_default(each, or_constant=or_constant) for each in declarations)


def _is_field_info(value: object) -> bool:
    return is_instance(value, "pydantic.fields", "FieldInfo")


def _declares_default(field: Any, *, or_constant: bool) -> bool:
    if field.default_factory not in (None, MISSING):
        # A factory that takes the other fields can derive one ID for all copies.
        return not getattr(field, "default_factory_takes_validated_data", False)
    is_required = field.is_required() if hasattr(field, "is_required") else field.default is MISSING
    is_no_key = is_required or field.default in (None, "") or is_sentinel(field.default)
    return or_constant and not is_no_key
