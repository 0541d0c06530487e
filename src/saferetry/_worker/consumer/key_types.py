"""Refuses a path in a topic's `key=` whose value is never of a type that a key can have.

An annotation does not prove that, because a validator may convert the field. So this module follows
the core schema by which Pydantic validates the payload, and gives up at a user's validator.
"""

from collections.abc import Iterator, Mapping, Sequence

from saferetry._handlers.identity.argument_paths import ArgumentPath
from saferetry._values.core_schemas import WITH_FIELDS, Schema, fields_in, schemas_in
from saferetry.errors import ConfigurationError

# By the kind of schema: the name of its type, and an expression that makes a key of such a value.
# Each must raise for None. A bare `str` would give all messages without a value the key "None".
_CONVERSIONS = {
    "datetime": ("datetime", "{}.isoformat()"),
    "time": ("time", "{}.isoformat()"),
    "timedelta": ("timedelta", "str({}.total_seconds())"),
    "decimal": ("Decimal", "str({}.normalize())"),
    "float": ("float", "str(float({}))"),
    "bool": ("bool", "int({})"),
    "list": ("list", "tuple({})"),
}
# These return what their inner schema does, or else no value. A "before" validator runs earlier.
_WRAPPERS = ("definitions", "default", "nullable", "missing-sentinel", "function-before")
_CLASSES = ("model", "dataclass")
_CLASS_HOOKS = ("custom_init", "post_init", "root_model")
_UNKNOWN = "any"


def check_key_type(path: ArgumentPath, schema: Schema, subject: str) -> None:
    """Raise a `ConfigurationError` if no valid payload has a usable key at the path."""
    definitions = {
        each["ref"]: each
        for holder in schemas_in(schema, "definitions")
        for each in holder["definitions"]
    }
    kinds = list(_kinds_at(schema, path.steps, definitions))
    if kinds and all(kind in _CONVERSIONS for kind in kinds):
        name, conversion = _CONVERSIONS[kinds[0]]
        raise ConfigurationError(
            f"{subject} names {path.text!r}, but a {name} cannot be a key or a part of one, so "
            "every message would fail. Pass a function as key= that returns "
            f"{conversion.format(path.text)} in its place"
        )


def _kinds_at(
    schema: Schema,
    steps: Sequence[str],
    definitions: Mapping[str, Schema],
    followed: tuple[str, ...] = (),
) -> Iterator[str]:
    """Yield the kinds of the schemas that can produce the value at a path.

    `followed` has the references since the last step, because a type may refer to itself.
    """
    kind = schema["type"]
    if kind == "definition-ref":
        name = schema["schema_ref"]
        if name in definitions and name not in followed:
            yield from _kinds_at(definitions[name], steps, definitions, (*followed, name))
        else:
            yield _UNKNOWN
    elif "schema" in schema and _passes_value_on(schema):
        yield from _kinds_at(schema["schema"], steps, definitions, followed)
    elif kind in ("union", "tagged-union"):
        for choice in _choices_of(schema):
            yield from _kinds_at(choice, steps, definitions, followed)
    elif not steps:
        yield kind
    elif kind in WITH_FIELDS and (field := dict(fields_in(schema)).get(steps[0])):
        yield from _kinds_at(field["schema"], steps[1:], definitions)
    else:
        yield _UNKNOWN


def _passes_value_on(schema: Schema) -> bool:
    if schema["type"] in _CLASSES:
        return not any(map(schema.get, _CLASS_HOOKS))
    return schema["type"] in _WRAPPERS


def _choices_of(union: Schema) -> list[Schema]:
    choices = union["choices"]
    if isinstance(choices, dict):  # by tag
        return list(choices.values())
    return [each[0] if isinstance(each, tuple) else each for each in choices]  # some have a label
