"""Reads PyMongo's arguments for the in-memory client, which never passes them to the driver."""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any
from urllib.parse import parse_qsl

from bson.codec_options import CodecOptions
from pymongo import DeleteMany, DeleteOne, InsertOne, ReplaceOne, UpdateMany, UpdateOne
from pymongo.common import validate

from saferetry._client.driver.types import Document

_REQUESTS = (DeleteMany, DeleteOne, InsertOne, ReplaceOne, UpdateMany, UpdateOne)

# The field of `CodecOptions` for each of a client's options, whose names ignore case.
_CODEC_FIELDS = {
    "datetime_conversion": "datetime_conversion",
    "document_class": "document_class",
    "type_registry": "type_registry",
    "tz_aware": "tz_aware",
    "tzinfo": "tzinfo",
    "unicode_decode_error_handler": "unicode_decode_error_handler",
    "uuidrepresentation": "uuid_representation",
}


def codec_from(query: str, keywords: Mapping[str, object]) -> CodecOptions[Any]:
    """Return the codec options of a client with these keywords, and this query in its URI."""
    fields = {}
    for name, text in parse_qsl(query.replace(";", "&")):
        if field := _CODEC_FIELDS.get(name.lower()):
            with suppress(TypeError, ValueError):  # PyMongo ignores an invalid value in a URI
                _, fields[field] = validate(name, text)
    for name, value in keywords.items():
        if value is not None and (field := _CODEC_FIELDS.get(name.lower())):
            _, fields[field] = validate(name, value)
    return CodecOptions(**fields)


def documents_in(argument: object) -> Iterator[Document]:
    """Yield the documents, filters, updates and stages in an argument of a collection's method."""
    if isinstance(argument, Mapping):
        yield argument
    elif isinstance(argument, list | tuple):
        for item in argument:
            yield from documents_in(item)
    elif isinstance(argument, _REQUESTS):
        yield from documents_in([getattr(argument, part, None) for part in ("_filter", "_doc")])
