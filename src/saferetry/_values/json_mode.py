"""Validates what we have parsed ourselves by the rules that a type has for JSON.

A type can have other rules for Python data, such as an ID that is text in JSON but otherwise has to
be an `ObjectId`. Pydantic keeps to those for JSON when a before-validator replaces the input.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from pydantic import TypeAdapter

# Pydantic's own context is not used for this, because the user's validators would see it.
_data: ContextVar[object] = ContextVar("saferetry_parsed_json")


class JsonModeValidator:
    """Validates parsed JSON leniently, since strictness would refuse a date's text. Thread-safe."""

    def __init__(self, annotation: Any, adapter: TypeAdapter[object]) -> None:
        from pydantic_core import SchemaValidator, core_schema  # noqa: PLC0415 - optional

        schema = core_schema.no_info_before_validator_function(
            lambda _: _data.get(), adapter.core_schema
        )
        # Only the outermost configuration decides how an error is printed.
        config = getattr(annotation, "model_config", getattr(annotation, "__pydantic_config__", {}))
        hides_input = config.get("hide_input_in_errors", False)
        self._validator = SchemaValidator(
            schema, {"title": adapter.validator.title, "hide_input_in_errors": hides_input}
        )

    def validate(self, data: object) -> object:
        """Return the data's value, or raise a `ValidationError`."""
        token = _data.set(data)
        try:
            return self._validator.validate_json(b"null", strict=False)
        finally:
            _data.reset(token)
