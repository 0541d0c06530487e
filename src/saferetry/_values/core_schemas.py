"""Reads the core schemas, from which Pydantic builds its validators and serializers."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

Schema = Mapping[str, Any]


def schemas_in(schema: object, *kinds: str) -> Iterator[Schema]:
    """Yield the parts of these kinds that apply to JSON."""
    if isinstance(schema, dict):
        if schema.get("type") in kinds:
            yield schema
        schema = [part for name, part in schema.items() if name != "python_schema"]
    if isinstance(schema, list | tuple):
        for part in schema:
            yield from schemas_in(part, *kinds)


def alias_keys_of(field: Schema) -> set[str]:
    """Return the keys other than its name from which a field is read. A path gives its first."""
    alias = field.get("validation_alias")
    if not alias:
        return set()
    if isinstance(alias, str):
        return {alias}
    paths = alias if isinstance(alias[0], list) else [alias]
    return {path[0] for path in paths}


def has_one_way_alias(schema: object) -> bool:
    """Return whether a field is written under an alias from which it is not read."""
    fields = schemas_in(schema, "model-field", "dataclass-field", "typed-dict-field")
    return any(
        field.get("serialization_alias") not in {None, *alias_keys_of(field)} for field in fields
    )
