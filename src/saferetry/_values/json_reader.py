"""Reads the JSON of Kafka payloads as a declared type.

An ObjectId is read from `{"$oid": "..."}`, as in MongoDB's Extended JSON.
"""

import functools
import json
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, NewType

from bson import ObjectId

from saferetry._base.validation import extra
from saferetry._values.adapter import UnusableTypeError
from saferetry._values.core_schemas import Schema, schemas_in
from saferetry._values.decimal_fields import DecimalFields
from saferetry._values.decimals import (
    data_with_digits,
    has_only_printed_floats,
    may_lose_digits,
    with_types_from_json,
)
from saferetry._values.hints import meaning_of
from saferetry._values.json_mode import JsonModeValidator

if TYPE_CHECKING:
    from pydantic import TypeAdapter
    from pydantic_core import ErrorDetails


class JsonReader:
    """Parses payloads and validates them as one type. Thread-safe.

    Attributes:
        validation_error: Pydantic's class for invalid data.

    Raises:
        ConfigurationError: Pydantic is not installed.
        UnusableTypeError: the type cannot be read from JSON.
    """

    def __init__(self, annotation: Any) -> None:
        with extra("pydantic"):
            import pydantic  # noqa: PLC0415 - optional dependency

        annotation = meaning_of(annotation)  # so that a model's configuration applies to errors
        self.validation_error = pydantic.ValidationError
        try:
            self._adapter = adapter_for(annotation)
        except (pydantic.PydanticUserError, NameError, RecursionError) as exc:
            raise UnusableTypeError(str(exc)) from exc
        self._annotation = annotation
        self._has_decimal = any(schemas_in(self._adapter.core_schema, "decimal"))

    @property
    def core_schema(self) -> Schema:
        """The schema from which Pydantic has built the validator."""
        return self._adapter.core_schema

    @functools.cached_property
    def _decimal_fields(self) -> DecimalFields:
        return DecimalFields(self._adapter.core_schema)

    @functools.cached_property
    def _json_mode(self) -> JsonModeValidator:
        return JsonModeValidator(self._annotation, self._adapter)

    def read(self, payload: bytes) -> object:
        """Return the payload's value, or raise a `ValueError`, such as Pydantic's."""
        may_be_rounded = self._has_decimal and may_lose_digits(payload, self._decimal_fields)
        try:
            value = self._adapter.validate_json(payload)
        except self.validation_error as exc:
            has_object_id = b'"$oid"' in payload
            if not (has_object_id or may_be_rounded):
                raise
            # Pydantic accepts an ObjectId, or all of a number's digits, only as a Python object. A
            # strict model accepts other things from Python than from JSON, so the verdict on all
            # else is the one from JSON.
            errors = exc.errors()
            if errors[0]["type"] == "json_invalid":
                raise
            validate = self._validate_leniently if has_object_id else self._json_mode.validate
            data = data_with_digits(payload, validate, _with_object_id) if may_be_rounded else None
            if data is None:
                if not has_object_id:
                    raise
                data = json.loads(payload, object_hook=_with_object_id)
            verdict = None if _blames_only_object_ids(errors, data) else exc
        else:
            return self._with_all_digits(value, payload) if may_be_rounded else value
        # This comes first, because its error does not blame the valid ObjectIds.
        value = validate(data)
        if verdict is not None and self._is_due_to_strictness(verdict.errors(), payload):
            raise verdict
        return value

    def _with_all_digits(self, rounded: object, payload: bytes) -> object:
        data = data_with_digits(payload, self._json_mode.validate)
        if data is None:
            return rounded
        may_be_noise = has_only_printed_floats(data)
        try:
            exact = self._json_mode.validate(data)
        except self.validation_error:
            if may_be_noise:  # the type rules out such digits, as with `decimal_places=2`
                return rounded
            raise
        return with_types_from_json(exact, rounded, data, self._adapter.validate_json)

    def _validate_leniently(self, data: object) -> object:
        return self._adapter.validate_python(data, strict=False)

    def _is_due_to_strictness(self, errors: Sequence[ErrorDetails], payload: bytes) -> bool:
        """Return whether a lenient reading of the JSON would not have all of these errors."""
        try:
            self._adapter.validate_json(payload, strict=False)
        except self.validation_error as exc:
            remaining = {error["loc"] for error in exc.errors()}
            return any(error["loc"] not in remaining for error in errors)
        return True

    def validate(self, data: object) -> object:
        """Return the value of what another decoder has read, or raise a `ValidationError`."""
        return self._adapter.validate_python(data)


def _with_object_id(document: dict[str, Any]) -> object:
    is_object_id = document.keys() == {"$oid"} and ObjectId.is_valid(document["$oid"])
    return ObjectId(document["$oid"]) if is_object_id else document


def _blames_only_object_ids(errors: Sequence[ErrorDetails], data: object, depth: int = 0) -> bool:
    """Return whether data is valid JSON for its type, or a union's member, but for its ObjectIds.

    Args:
        errors: what Pydantic has reported for the data.
        data: a part of the payload.
        depth: how many steps of each error's location lead to that part.
    """
    by_step: dict[int | str, list[ErrorDetails]] = {}
    for error in errors:
        if error["loc"][depth:]:
            by_step.setdefault(error["loc"][depth], []).append(error)
        elif not _has_object_id(error["input"]):
            return False
    parts = dict(enumerate(data)) if isinstance(data, list) else data
    if not isinstance(parts, dict):
        parts = {}
    if by_step.keys() <= parts.keys():
        groups = [(group, parts[step]) for step, group in by_step.items()]
        return all(_blames_only_object_ids(group, part, depth + 1) for group, part in groups)
    # The steps name missing fields or the members of a union, one of which has to fit.
    if any(error["type"] == "missing" and not error["loc"][depth + 1 :] for error in errors):
        return False
    return any(_blames_only_object_ids(group, data, depth + 1) for group in by_step.values())


def _has_object_id(value: object) -> bool:
    if isinstance(value, dict):
        return "$oid" in value or any(map(_has_object_id, value.values()))
    return isinstance(value, list) and any(map(_has_object_id, value))


def adapter_for(annotation: Any) -> TypeAdapter[object]:
    """Return Pydantic's adapter for a type, which may hold ObjectIds but no other unknown class."""
    import pydantic  # noqa: PLC0415 - optional dependency

    adapter: TypeAdapter[object]
    try:
        adapter = pydantic.TypeAdapter(annotation)
        adapter.rebuild()  # an unresolved annotation would otherwise fail every message
    except pydantic.PydanticSchemaGenerationError:
        # A dataclass accepts a configuration, which ObjectId needs, only from an enclosing type.
        enclosing = NewType("enclosing", annotation)  # type: ignore[valid-newtype]
        adapter = pydantic.TypeAdapter(enclosing, config={"arbitrary_types_allowed": True})
        adapter.rebuild()
        for schema in schemas_in(adapter.core_schema, "is-instance"):
            if (unknown := schema["cls"]) is not ObjectId:
                raise UnusableTypeError(f"{unknown.__name__} has no JSON form") from None
    return adapter
