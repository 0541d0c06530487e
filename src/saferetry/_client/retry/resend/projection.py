"""Applies the projection that the server omits when it answers `findAndModify` from its history.

The server remembers the whole document, and returns that to a resend, including any password that
the projection leaves out. The client does not ask the server to project it, because with automatic
encryption that would send decrypted fields.

Nor does the client evaluate expressions or filters. A computed field is therefore left out, and
`$elemMatch` and the positional `$` keep their whole array.
"""

from collections.abc import Iterator, Mapping
from enum import Enum, auto
from typing import Any, NamedTuple

import bson
from bson import DBRef, Decimal128
from bson.codec_options import CodecOptions, TypeDecoder, TypeRegistry
from bson.raw_bson import RawBSONDocument

from saferetry._client.driver.types import Document


class _Kind(Enum):
    INCLUDE = auto()
    EXCLUDE = auto()
    ELEM_MATCH = auto()
    META = auto()
    COMPUTED = auto()


class _Slice(NamedTuple):
    skip: int
    limit: int | None


type _Rule = _Kind | _Slice
type _Path = tuple[str, ...]

_ID = ("_id",)


def project(document: object, fields: Document, codec: CodecOptions[Any]) -> object:
    """Return the part of a stored document that a projection selects.

    Args:
        document: the document, as the driver has decoded it.
        fields: a projection that the server has accepted.
        codec: the options with which it was decoded.
    """
    if not isinstance(document, RawBSONDocument):
        return _Projection(fields, codec).apply(document)
    # Its type decoders must run only once, when the application reads the result.
    plain = codec.with_options(type_registry=TypeRegistry())
    projection = _Projection(fields, plain.with_options(document_class=dict))
    selected = projection.apply(RawBSONDocument(document.raw, plain))
    return bson.decode(bson.encode(selected, codec_options=plain), codec)


class _Projection:
    """A projection's rules, by the path of their field."""

    def __init__(self, fields: Document, codec: CodecOptions[Any]) -> None:
        self._document_class = codec.document_class
        self._rules = dict(_rules_of(fields, ()))
        self._parents = {path[:end] for path in self._rules for end in range(len(path))}
        self._default = _Kind.INCLUDE if _keeps_other_fields(self._rules) else _Kind.EXCLUDE
        self._rules.setdefault(_ID, _Kind.INCLUDE)
        # The object that such a decoder returns may contain an excluded field, and is left out.
        self._may_hide_fields = any(
            isinstance(each, TypeDecoder) and issubclass(each.bson_type, Mapping | list | DBRef)
            for each in codec.type_registry.codecs
        )

    def apply(self, document: object) -> Document:
        """Return the selected fields of a document."""
        selected: Document = next(self._select(document, ()), self._document_class())
        return selected

    def _select(self, value: object, path: _Path) -> Iterator[Any]:
        """Yield what is left of a value, or nothing if it is left out."""
        if path in self._parents:
            yield from self._select_within(value, path)
            return
        rule = self._rules.get(path, self._default)
        if isinstance(rule, _Slice):
            yield value[rule.skip :][: rule.limit] if isinstance(value, list | tuple) else value
        elif rule in (_Kind.INCLUDE, _Kind.ELEM_MATCH):
            yield value

    def _select_within(self, value: object, path: _Path) -> Iterator[Any]:
        """Do the same for a value whose fields have rules of their own."""
        if isinstance(value, list | tuple):
            elements = [part for each in value for part in self._select(each, path)]
            yield elements if isinstance(value, list) else tuple(elements)
        elif isinstance(value, DBRef):
            yield _as_reference(self._select_fields(value.as_doc(), path))
        elif isinstance(value, Mapping):
            yield self._select_fields(value, path)
        elif self._default is _Kind.INCLUDE and not self._may_hide_fields:
            yield value

    def _select_fields(self, document: Document, path: _Path) -> Any:
        selected = self._document_class()
        for name, value in document.items():
            for part in self._select(value, (*path, name)):
                selected[name] = part
        return selected


def _rules_of(fields: Document, prefix: _Path) -> Iterator[tuple[_Path, _Rule]]:
    """Yield the rule for each path, which a projection can spell with dots or by nesting."""
    for name, value in fields.items():
        path = (*prefix, *name.removesuffix(".$").split("."))
        if isinstance(value, Mapping) and not any(key.startswith("$") for key in value):
            yield from _rules_of(value, path)
        else:
            yield path, _rule_for(value)


def _rule_for(value: object) -> _Rule:
    if isinstance(value, Decimal128):
        value = float(value.to_decimal())
    match value:
        case int(flag) | float(flag):
            return _Kind.INCLUDE if flag else _Kind.EXCLUDE
        case {"$slice": int(count) | float(count)}:
            return _Slice(0, int(count)) if count >= 0 else _Slice(int(count), None)
        case {"$slice": [int(skip) | float(skip), int(limit) | float(limit)]}:
            return _Slice(int(skip), int(limit))
        case {"$elemMatch": _}:
            return _Kind.ELEM_MATCH
        case {"$meta": _}:
            return _Kind.META
        case _:
            return _Kind.COMPUTED


def _keeps_other_fields(rules: Mapping[_Path, _Rule]) -> bool:
    """Return whether the server takes a projection for an exclusion."""
    others = [rule for path, rule in rules.items() if path != _ID]
    if _Kind.EXCLUDE in others:
        return True
    if {_Kind.INCLUDE, _Kind.COMPUTED} & set(rules.values()):
        return False
    return _Kind.ELEM_MATCH not in others or any(isinstance(rule, _Slice) for rule in others)


def _as_reference(fields: dict[str, Any]) -> object:
    """Return a `DBRef` if its required fields are left, as the driver's decoder does."""
    if "$ref" not in fields or "$id" not in fields:
        return fields
    return DBRef(fields.pop("$ref"), fields.pop("$id"), fields.pop("$db", None), fields)
