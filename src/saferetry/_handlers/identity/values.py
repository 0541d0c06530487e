"""Reduces the arguments that BSON lacks, such as models, to values that can be fingerprinted.

A value has an *exact* form, with all its fields, and a *normal* form without what may differ in a
repeated call: defaults, generated values and a decimal's trailing zeros.
"""

import dataclasses
import datetime as dt
import re
from collections import deque
from collections.abc import Mapping
from decimal import MAX_EMAX, MAX_PREC, MIN_EMIN, Context, Decimal
from functools import cached_property, lru_cache
from pathlib import PurePath
from typing import Any, NamedTuple
from uuid import UUID

from bson import Code, ObjectId

from saferetry._base.objects import is_subclass, module_name_of
from saferetry._frameworks import beanie
from saferetry._values.defaults import is_constant_factory
from saferetry._values.equality import is_faithful
from saferetry._values.models import (
    Layout,
    is_model,
    is_pydantic_model,
    is_secret,
    layout_of,
)

INT64_RANGE = range(-(2**63), 2**63)

_NO_ROUNDING = Context(prec=MAX_PREC, Emax=MAX_EMAX, Emin=MIN_EMIN, traps=[])
# A required field has a placeholder as its `default`: `dataclasses.MISSING` or `PydanticUndefined`.
# They are recognized by the names of their classes, so that Pydantic need not be imported.
_NO_DEFAULT = frozenset({type(dataclasses.MISSING).__name__, "PydanticUndefinedType"})
_ID_AS_TEXT = re.compile(r"[0-9a-f]{24}|[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}")
# The text of these modules' values, such as addresses and URLs, says all about them.
_TEXT_MODULES = ("fractions", "ipaddress", "pydantic.networks", "zoneinfo")


class Reduced(NamedTuple):
    """A value's kind, which tells `Credit(5)` from `Debit(5)`, and its content."""

    kind: str
    content: object


class _Digits(Code):
    """A number's text, which equals no string in BSON. A plain `Code` is slow to make."""

    __new__ = str.__new__  # type: ignore[assignment]
    __repr__ = str.__repr__  # for BSON's errors
    scope = None


class _Rules:
    """What the class of a model says about the forms of its instances.

    Attributes:
        is_revised: whether an ODM assigns a revision and an ID on insert.
        declarations: by name, objects with the attributes `default` and `default_factory`.
        defaults: the names that have a plain default, each with that value.
        factories: the names that have a default factory, each with its declaration.
        required: the other names, each with its placeholder, which can mark a field as absent.
    """

    def __init__(self, layout: Layout) -> None:
        kind: Any = layout.kind
        self.is_revised = is_subclass(kind, *beanie.DOCUMENT_CLASS)
        if layout.is_pydantic:
            further = kind.__private_attributes__
        else:
            further = getattr(kind, "__pydantic_fields__", None)
        self.declarations: dict[str, Any] = {**layout.fields, **(further or {})}
        self.defaults: list[tuple[str, object]] = []
        self.factories: list[tuple[str, object]] = []
        self.required: list[tuple[str, object]] = []
        for name, field in self.declarations.items():
            factory = field.default_factory
            if factory is not None and factory is not dataclasses.MISSING:
                self.factories.append((name, field))
            elif type(field.default).__name__ in _NO_DEFAULT:
                self.required.append((name, field.default))
            else:
                self.defaults.append((name, field.default))


_rules_of = lru_cache(maxsize=1024)(_Rules)


def reduce(value: Any, *, normal: bool) -> Reduced | None:
    """Return the exact or the normal form of a value, or None if it needs or has none."""
    if isinstance(value, (str, bytes, int, float, ObjectId, UUID, dt.date)):
        return None
    if is_model(value):
        return Reduced(kind_of_model(value), content_of(value, normal=normal))
    if is_secret(value):
        return Reduced("secret", value.get_secret_value())
    if isinstance(value, deque):
        return Reduced("deque", list(value))
    if isinstance(value, dt.timedelta):
        return Reduced("timedelta", [value.days, value.seconds, value.microseconds])
    if isinstance(value, PurePath):
        return Reduced("path", value.as_posix())
    if isinstance(value, dt.time | complex) or module_name_of(type(value)) in _TEXT_MODULES:
        return Reduced(type(value).__name__, str(value))
    if beanie.is_link(value):
        return Reduced("link", value.ref)
    return None


def repeated_fields(mapping: Mapping[Any, Any]) -> dict[Any, Any]:
    """Return the fields of a web framework's form or query that have several values, with all.

    Indexing returns only one of them. Any other mapping has no such fields.
    """
    get_all = getattr(type(mapping), "getlist", None) or getattr(type(mapping), "getall", None)
    if get_all is None:
        return {}
    return {key: values for key in set(mapping) if len(values := get_all(mapping, key)) > 1}


def kind_of_model(model: object) -> str:
    """Return the `Reduced.kind` of a model, which leaves out the arguments of a generic class."""
    return f"model {type(model).__name__.partition('[')[0]}"


def normal_number(number: Decimal) -> object:
    """Return one BSON value for all numbers that equal this one."""
    text = _NO_ROUNDING.to_sci_string(number.normalize(_NO_ROUNDING))
    # The last decimal digit of any binary fraction is 5, which rules out most prices cheaply.
    is_decimal_fraction = "." in text and "E" not in text and text[-1] != "5"
    if not is_decimal_fraction and number.is_finite():
        if INT64_RANGE.start < number < INT64_RANGE.stop and number == int(number):
            return int(number)
        if Decimal.from_float(float(number)) == number:  # noqa: FURB164 - signals nothing
            return float(number)
    return _Digits(text)


def content_of(model: Any, *, normal: bool) -> dict[str, Any]:
    """Return the exact or the normal form of a model's fields and of its other state."""
    layout = layout_of(type(model))
    rules = _rules_of(layout)
    content = layout.fields_of(model)
    if rules.is_revised:
        # Its ODM assigns these and its private attributes on insert, as PyMongo does `_id`.
        content.pop(beanie.REVISION_FIELD, None)
        if isinstance(content.get("id"), ObjectId) and not _is_generated(model, "id"):
            content["_id"] = content.pop("id")
    elif attributes := _attributes_of(model, layout, content):
        content = attributes | content
    if normal:
        for name, placeholder in rules.required:
            if content.get(name) is placeholder:
                del content[name]
        for name, default in rules.defaults:
            if name in content and equals_default(content[name], default):
                del content[name]
        for name, field in rules.factories:
            if name in content and (
                _is_default(content[name], field) or _is_generated(model, name)
            ):
                del content[name]
    return content


def _attributes_of(model: Any, layout: Layout, fields: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the state that a model may have besides its fields."""
    if layout.is_pydantic:
        private: dict[str, Any] | None = model.__pydantic_private__
        if not (extra := model.__pydantic_extra__):
            return private
        # Where a field has an alias, an extra item can have its name.
        hidden = {f"extra {name}": extra[name] for name in extra.keys() & layout.fields}
        return hidden | (private or {})
    attributes = getattr(model, "__dict__", {})
    if attributes.keys() <= fields.keys():
        return None
    return {
        name: value
        for name, value in attributes.items()
        if not name.startswith("__")
        and not isinstance(getattr(layout.kind, name, None), cached_property)
    }


def declared_names_of(kind: type) -> list[str]:
    """Return the names of the fields and private attributes that a model's class declares."""
    return list(_rules_of(layout_of(kind)).declarations)


def _declarations_of(model: Any) -> Mapping[str, Any]:
    return _rules_of(layout_of(type(model))).declarations


def _is_default(value: object, field: Any) -> bool:
    factory = field.default_factory
    if factory is type(value) and is_model(value):
        return not content_of(value, normal=True)
    return equals_default(value, factory() if is_constant_factory(factory) else field.default)


def equals_default(value: object, default: object) -> bool:
    """Return whether a value equals a default, also in fields that `==` ignores."""
    try:
        return value is default or (value == default and is_faithful(value, default, lenient=True))
    except Exception:  # noqa: BLE001 - an array has no truth value
        return False


def compared_generated_fields(model: Any) -> list[str]:
    """Return the fields, as "Order.received", that are compared although a factory fills them."""
    return [
        f"{type(model).__name__}.{name}"
        for name, field in _declarations_of(model).items()
        if callable(field.default_factory) and not is_constant_factory(field.default_factory)
        if not is_pydantic_model(model)
        or (_is_from_factory(model, name) and not _is_generated(model, name))
    ]


def _is_from_factory(model: Any, name: str) -> bool:
    """Return whether a Pydantic field or private attribute was left to its default factory."""
    if not is_pydantic_model(model) or name in model.model_fields_set:
        return False
    field = _declarations_of(model).get(name)
    return field is not None and field.default_factory is not None and hasattr(model, name)


def _is_generated(model: Any, name: str) -> bool:
    """Return whether a field holds an ID or a time that is new whenever a request is parsed."""
    if not _is_from_factory(model, name):
        return False
    value = getattr(model, name)
    if isinstance(value, str):
        return _ID_AS_TEXT.fullmatch(value) is not None
    return isinstance(value, UUID | ObjectId | dt.datetime)
