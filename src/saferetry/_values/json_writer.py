"""Writes the JSON of Kafka payloads, which programs in any language can read.

An ObjectId is written as `{"$oid": "..."}`, as in MongoDB's Extended JSON.
"""

import contextlib
import dataclasses
import datetime as dt
import functools
import json
import math
import sys
from collections import deque
from collections.abc import Mapping
from decimal import Decimal
from enum import Enum
from typing import TYPE_CHECKING, Any
from uuid import UUID

from bson import ObjectId

from saferetry._values.adapter import MismatchError
from saferetry._values.core_schemas import has_one_way_alias
from saferetry._values.dataclass_rules import has_serialization_rules
from saferetry._values.dump_calls import dump_call
from saferetry._values.equality import is_faithful
from saferetry._values.json_reader import JsonReader, adapter_for
from saferetry._values.models import fields_of, is_model, is_secret, leaves_of

if TYPE_CHECKING:
    from pydantic import TypeAdapter

# The first form that a model reads back is the one that is sent.
_DUMP_OPTIONS: tuple[dict[str, Any], ...] = (
    {"by_alias": True},
    {"by_alias": False},  # for a `serialization_alias`, which validation does not accept
    {"by_alias": True, "exclude_none": True},  # for `note: str = None`
)
_ENCODER = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False)
_IS_MASKED = "it contains a secret, which is sent only as get_secret_value()"


class UndeclaredJsonError(MismatchError):
    """A class declares other JSON than would be sent. The message includes the remedies."""


def to_json(value: object, *, as_declared: bool = False) -> bytes:
    """Return a model, a dataclass or a mapping as JSON. Only a Pydantic class needs Pydantic.

    Raises:
        MismatchError: a part has no JSON form, or would be lost.
        UndeclaredJsonError: with `as_declared`, if Pydantic would write a class differently.
    """
    try:
        return _ENCODER.encode(_as_data(value, as_declared=as_declared)).encode()
    except RecursionError:
        raise MismatchError("it contains itself, or is nested too deeply") from None
    except ValueError:
        raise MismatchError("it contains invalid Unicode, or too large an integer") from None


def _as_data(value: Any, *, as_declared: bool = False) -> object:
    if isinstance(value, Enum):
        return _as_data(value.value, as_declared=as_declared)
    if is_model(value):
        convert = (
            _model_as_data if hasattr(type(value), "__pydantic_serializer__") else _fields_as_data
        )
        return convert(value, as_declared=as_declared)
    if isinstance(value, Mapping):
        data = {
            _as_key(key): _as_data(item, as_declared=as_declared) for key, item in value.items()
        }
        if len(data) < len(value):
            raise MismatchError("two keys of a dict are the same as text")
        return data
    if isinstance(value, (list, tuple, set, frozenset, deque)):
        return [_as_data(item, as_declared=as_declared) for item in value]
    return _as_scalar(value)


def _fields_as_data(value: Any, *, as_declared: bool) -> object:
    # Pydantic leaves out a field that holds its `MISSING`.
    missing = getattr(sys.modules.get("pydantic_core"), "MISSING", dataclasses.MISSING)
    data = {
        name: _as_data(item, as_declared=as_declared)
        for name, item in fields_of(value).items()
        if item is not missing
    }
    if as_declared and has_serialization_rules(value.__class__):
        _require_bare_fields(value, data)
    return data


def _as_key(key: object) -> str:
    data = _as_data(key)
    if isinstance(data, dict | list | None):
        raise MismatchError(f"a {type(key).__name__} cannot be a key")
    return data if isinstance(data, str) else json.dumps(data)


def _as_scalar(value: object) -> object:
    if isinstance(value, float) and not math.isfinite(value):
        raise MismatchError("JSON has no NaN or infinity")
    if isinstance(value, str | int | float | None):
        return value
    if isinstance(value, dt.date | dt.time):
        return value.isoformat()
    if isinstance(value, dt.timedelta):
        sign, span = "-" if value.days < 0 else "", abs(value)
        return f"{sign}P{span.days}DT{span.seconds}.{span.microseconds:06}S"
    if isinstance(value, Decimal) and not value.is_finite():
        raise MismatchError("JSON has no NaN or infinity")
    if isinstance(value, Decimal | UUID):
        return str(value)
    if isinstance(value, ObjectId):
        return {"$oid": str(value)}
    if is_secret(value):
        raise MismatchError(_IS_MASKED)
    raise MismatchError(f"it contains a {type(value).__name__}, which has no JSON form")


def _model_as_data(model: Any, *, as_declared: bool) -> object:
    """Return what the model's own serializer writes, after checking that it reads back equal."""
    for options in _DUMP_OPTIONS:
        if (payload := _readable_form(model, options)) is not None:
            if as_declared:
                _require_declared_form(model, payload, options)
            return json.loads(payload.decode())
    if any(map(is_secret, leaves_of(model))):
        raise MismatchError(_IS_MASKED)
    raise MismatchError(
        f"{type(model).__name__} would not read its JSON back equal, as with NaN, an excluded "
        "field, a validation_alias, or a value whose exact type is not declared"
    )


def _readable_form(model: Any, options: Mapping[str, Any]) -> bytes | None:
    """Return the JSON that these options give, or None if it does not read back equal."""
    try:
        payload = _dump(model, round_trip=True, **options)
        is_readable = is_faithful(model, _reader_of(model.__class__).read(payload))
    except Exception:  # noqa: BLE001 - the user's code may raise anything, and quote the data
        return None
    return payload if is_readable else None


def _dump(model: Any, **options: Any) -> bytes:
    serializer = model.__pydantic_serializer__
    payload: bytes = serializer.to_json(model, warnings=False, fallback=_as_scalar, **options)
    return payload


def _require_declared_form(model: Any, payload: bytes, options: Mapping[str, Any]) -> None:
    """Refuse a model that reads other JSON than it writes, since consumers may expect either."""
    try:
        declared = _dump(model, **{**options, "by_alias": True})
        # If a serializer varies, as with a time stamp or a nonce, only the keys can be compared.
        is_declared = payload == declared or (
            _keys_in(payload) == _keys_in(declared)
            and payload != _dump(model, round_trip=True, **options)
        )
    except Exception:  # noqa: BLE001 - a computed field may raise anything, and quote the data
        is_declared = False
    if not is_declared:
        advised = _options_for_other_values(model, options)
        raise UndeclaredJsonError(
            f"{type(model).__name__} reads other JSON than it writes, as with a computed field or "
            "a serialization_alias. To send the JSON that it reads, replace it with "
            f"{dump_call(model, round_trip=True, **advised)}. Only if every consumer expects what "
            f"it writes, use {dump_call(model, by_alias=True)}"
        )


def _options_for_other_values(model: Any, options: Mapping[str, Any]) -> Mapping[str, Any]:
    """Leave out an alias that has only read back because its field has the default."""
    by_name = {**options, "by_alias": False}
    if has_one_way_alias(model.__pydantic_core_schema__) and _readable_form(model, by_name):
        return by_name
    return options


def _keys_in(payload: bytes) -> list[list[str]]:
    keys: list[list[str]] = []
    json.loads(payload, object_hook=lambda document: keys.append(list(document)))
    return keys


def _require_bare_fields(value: Any, data: object) -> None:
    """Refuse a standard dataclass for which Pydantic would not write just this data."""
    try:
        adapter = _dataclass_adapter(value.__class__)
    except Exception:  # noqa: BLE001 - evaluating an annotation may raise anything
        remedy = "give it types that Pydantic can use, or publish a dict of what the consumers need"
    else:
        if _writes_bare_fields(adapter, value, data):
            return
        remedy = f"replace it with {dump_call(value, by_alias=True)}"
    raise UndeclaredJsonError(
        f"{type(value).__name__} is a standard dataclass, so its exclusions, aliases and "
        f"serializers would be ignored. To apply them, if every consumer expects that, {remedy}. "
        "To send the bare fields, use dataclasses.asdict(value), and remove the excluded ones"
    )


def _writes_bare_fields(adapter: TypeAdapter[object], value: Any, data: object) -> bool:
    """Return whether Pydantic writes just this data for a standard dataclass.

    Raises:
        MismatchError: a serializer fails on this value, which is no fault of the class.
    """
    from pydantic_core import to_jsonable_python  # noqa: PLC0415 - optional dependency

    options: dict[str, Any] = {"by_alias": True, "fallback": _as_scalar}
    try:
        declared = adapter.dump_python(value, mode="json", warnings=False, **options)
    except Exception:  # noqa: BLE001 - a serializer may raise anything, and quote the data
        raise MismatchError(f"a serializer of {type(value).__name__} fails on its value") from None
    with contextlib.suppress(Exception):
        # Pydantic has another notation for some values, such as "Z" for UTC.
        return bool(declared == data or declared == to_jsonable_python(fields_of(value), **options))
    return False


@functools.lru_cache(maxsize=256)
def _dataclass_adapter(kind: type) -> TypeAdapter[object]:
    return adapter_for(kind)


@functools.lru_cache(maxsize=256)
def _reader_of(model: type) -> JsonReader:
    return JsonReader(model)
