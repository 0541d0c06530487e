"""Finds the parts of a payload whose numbers may become decimals, so that no others are examined.

A number's digits can be asked for by a `Decimal`, and by the user's code that sees the input. Code
that runs after a validation finds them only in a place without a type, since a `float` drops them.
Whatever is not known to be harmless counts as asking.
"""

import re

from saferetry._values.core_schemas import WITH_FIELDS, Schema, alias_keys_of, fields_in

# The kinds of schema that never ask for digits themselves.
_SCALARS = frozenset({
    "any", "none", "bool", "int", "float", "str", "bytes", "literal", "enum", "uuid", "url",
    "multi-host-url", "date", "time", "datetime", "timedelta", "is-instance",
})  # fmt: skip
_WITH_PARTS = frozenset({
    "model", "dataclass", "default", "nullable", "union", "tagged-union", "json-or-python",
    "lax-or-strict", "custom-error", "function-after", "list", "tuple", "set", "frozenset", "dict",
})  # fmt: skip
_HARMLESS = _SCALARS | WITH_FIELDS | _WITH_PARTS

# The entries of a schema that hold other schemas, and those for code that sees the input.
_PARTS = (
    "schema", "items_schema", "values_schema", "extras_schema", "choices", "steps", "json_schema",
    "python_schema", "lax_schema", "strict_schema",
)  # fmt: skip
_HOOKS = ("custom_init", "missing")

_PLAIN_KEY = re.compile(r"[\w$@.-]+", re.ASCII)
_ESCAPED_ASCII = re.compile(rb"\\u00[2-7]")  # which could spell such a key
# A number, or a container without another inside it. For any other container, the group is empty.
_VALUE = rb'(?:([-\d][-+.eE\d]*+|[\[{](?:[^\[\]{}"]++|"(?:[^"\\]++|\\.)*+")*+[\]}])|[\[{])'


class DecimalFields:
    """The keys under which a type may ask for the digits of a number. Thread-safe."""

    def __init__(self, schema: Schema) -> None:
        keys = _KeySearch().keys_in(schema)
        self._pattern: re.Pattern[bytes] | None = None
        if keys and all(map(_PLAIN_KEY.fullmatch, keys)):
            names = "|".join(map(re.escape, sorted(keys))).encode()
            self._pattern = re.compile(rb'"(?:%b)"\s*+:\s*+%b' % (names, _VALUE))

    def text_in(self, payload: bytes) -> bytes | None:
        """Return the values of those keys at any depth, or None if all of the payload counts."""
        if self._pattern is None or (b"\\" in payload and _ESCAPED_ASCII.search(payload)):
            return None
        values = self._pattern.findall(payload)
        return b",".join(values) if all(values) else None


class _KeySearch:
    """Follows each place that asks for digits outwards to the nearest field."""

    def __init__(self) -> None:
        self._keys: set[str] = set()
        self._harmless_refs: set[str] = set()
        self._coerces_numbers = False
        self._has_later_code = False

    def keys_in(self, schema: Schema) -> set[str] | None:
        """Return the keys of those fields, or None if a number under any key may be asked for."""
        asks = self._search(schema)
        if self._has_later_code:  # now the places without a type count too
            asks = self._search(schema)
        return None if asks or self._coerces_numbers else self._keys

    def _search(self, schema: Schema) -> bool:
        if schema["type"] != "definitions":
            return self._asks(schema)
        self._search_definitions(schema["definitions"])
        return self._asks(schema["schema"])

    def _search_definitions(self, definitions: list[Schema]) -> None:
        """Search until nothing changes, because the definitions can refer to each other."""
        self._harmless_refs = {each["ref"] for each in definitions}
        while asking := self._harmless_refs & {x["ref"] for x in definitions if self._asks(x)}:
            self._harmless_refs -= asking

    def _asks(self, schema: Schema) -> bool:
        """Return whether digits may be asked for outside the schema's fields, and note those."""
        kind = schema["type"]
        if kind == "definition-ref":
            return schema["schema_ref"] not in self._harmless_refs
        self._coerces_numbers |= bool(_setting_of(schema, "coerce_numbers_to_str"))
        self._has_later_code |= _runs_later_code(schema)
        if kind in WITH_FIELDS:
            for name, field in fields_in(schema):
                if self._asks(field["schema"]):
                    self._keys |= {name, *alias_keys_of(field)}
        asking_parts = [part for part in _parts_of(schema) if self._asks(part)]
        if asking_parts or kind not in _HARMLESS or any(map(schema.get, _HOOKS)):
            return True
        return self._has_later_code and _keeps_input(schema)


def _runs_later_code(schema: Schema) -> bool:
    """Return whether code may see validated values. Any validator can, through `info.data`."""
    return any(map(schema.get, ("function", "post_init", "default_factory_takes_data")))


def _keeps_input(schema: Schema) -> bool:
    """Return whether a number can pass as the object that it is."""
    match schema["type"]:
        case "any" | "is-instance":
            return True
        case "list" | "set" | "frozenset":
            return "items_schema" not in schema
        case "dict":
            return "values_schema" not in schema
    return "allow" in {schema.get("extra_behavior"), _setting_of(schema, "extra_fields_behavior")}


def _setting_of(schema: Schema, name: str) -> object:
    return schema.get(name) or schema.get("config", {}).get(name)


def _parts_of(schema: Schema) -> list[Schema]:
    parts: list[Schema] = []
    for name in _PARTS:
        held = schema.get(name, [])
        if isinstance(held, dict):
            held = held.values() if name == "choices" else [held]
        # A union's member can come with a label.
        parts += (each[0] if isinstance(each, tuple) else each for each in held)
    return parts
