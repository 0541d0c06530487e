"""Private copies of what a handler sends, which always encode to the same bytes.

The copy is made first and is itself sent, so an encoder of a custom type runs only once.

A replay needs these copies because a handler may modify a document after it has stored it.
"""

from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from typing import Any
from uuid import UUID

import bson
from bson import Binary, Decimal128, Int64, ObjectId, Timestamp
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.errors import InvalidBSON, InvalidDocument
from bson.raw_bson import RawBSONDocument

from saferetry._client.driver.encoders import has_encoders, has_own_encoder
from saferetry._client.driver.types import Document, FinalDocument
from saferetry._values.serialization import SCALAR_TYPES

# What these options decode is encoded to the same bytes again.
_LOSSLESS = CodecOptions(RawBSONDocument, datetime_conversion=DatetimeConversion.DATETIME_MS)
_SET_ANEW_ON_EACH_SEND = frozenset(
    {"getMore", "lsid", "maxTimeMS", "readConcern", "startTransaction", "txnNumber"}
    | {"$clusterTime", "$db"}
)
_BSON_LEAVES = {Binary, Decimal128, Int64, ObjectId, Timestamp, UUID, datetime}
_IMMUTABLE = SCALAR_TYPES | _BSON_LEAVES | {FinalDocument}
_UPDATE_FIELDS = ("u", "updateMods", "update")  # in `update`, `bulkWrite` and `findAndModify`


def snapshot_command(command: Document, codec: CodecOptions[Any]) -> dict[str, Any]:
    """Return a copy of the fields that a replay must repeat."""
    copy = {
        name: value if type(value) in _IMMUTABLE else snapshot(value, codec)
        for name, value in command.items()
        if name not in _SET_ANEW_ON_EACH_SEND
    }
    if "documents" in copy:
        copy["documents"] = list(map(with_id, copy["documents"]))
    return copy


def snapshot(value: Any, codec: CodecOptions[Any]) -> Any:
    """Return a copy of a value, with custom types replaced by their BSON form."""
    try:
        return _copy(value, codec)
    except Exception:  # noqa: BLE001 - an encoder may raise anything
        return value  # the driver reports it, after the batches that precede it


def encoded(document: Document, codec: CodecOptions[Any]) -> RawBSONDocument:
    """Return a document as BSON, which no longer depends on its codec options."""
    return RawBSONDocument(bson.encode(document, codec_options=codec), _LOSSLESS)


def _copy(value: Any, codec: CodecOptions[Any]) -> Any:
    if type(value) is dict:
        copy = value.copy()
        for name, part in copy.items():
            if type(part) not in _IMMUTABLE:
                copy[name] = _copy(part, codec)
        return copy
    if type(value) in _IMMUTABLE:
        return value
    # A proxy of a list passes `isinstance` too.
    if isinstance(value, (list, tuple)) and not has_own_encoder(value, codec):
        return [part if type(part) in _IMMUTABLE else _copy(part, codec) for part in value]
    if isinstance(value, Mapping) and not isinstance(value, RawBSONDocument):
        return {name: _copy(part, codec) for name, part in value.items()}
    try:
        return encoded({"value": value}, codec)["value"]
    except Exception as exc:
        if has_encoders(codec):
            return _Unencodable(value, exc)
        raise


class _Unencodable(Mapping[str, object]):
    """Stands for a value that has failed to encode, and raises that error again in the driver.

    The value itself might now succeed, with what an encoder has left of an iterator.
    """

    def __init__(self, value: object, error: Exception) -> None:
        if type(error) is InvalidDocument:  # the driver adds the prefix again
            error = InvalidDocument(str(error).removeprefix("Invalid document: "))
        self._value = value
        self._error = error

    def __repr__(self) -> str:
        return repr(self._value)  # for the `document` of the driver's error

    def __iter__(self) -> Iterator[str]:
        raise self._error

    def __getitem__(self, name: str) -> object:
        raise self._error

    def __len__(self) -> int:
        raise self._error


def with_id(document: Document) -> Document:
    """Give a raw document an `_id`. The driver leaves that to the server, anew in each replay."""
    if type(document) is RawBSONDocument:
        with suppress(InvalidBSON):
            if "_id" not in document:
                body = bson.encode({"_id": ObjectId()})[4:-1] + bytes(document.raw[4:])
                return RawBSONDocument((len(body) + 4).to_bytes(4, "little") + body, _LOSSLESS)
    return document


def pin_upserted_id(command: Document, reply: Document) -> Document:
    """Apply `pin_id` to a command with one statement, if its reply reports an upsert."""
    if upserted := reply.get("upserted"):
        return {**command, "updates": [pin_id(command["updates"][0], upserted[0]["_id"])]}
    return pin_id(command, reply.get("lastErrorObject", {}).get("upserted"))


def may_be_generated(upserted_id: object) -> bool:
    """Return whether the server may have chosen an upserted document's `_id`."""
    return isinstance(upserted_id, ObjectId)


def pin_id(upsert: Document, upserted_id: object) -> Document:
    """Return an upsert that reuses the `_id` that the server generated: the handler may know it."""
    if not may_be_generated(upserted_id):
        return upsert
    field = next(name for name in _UPDATE_FIELDS if name in upsert)
    update = upsert[field]
    if isinstance(update, list):
        update = [*update, {"$set": {"_id": {"$ifNull": ["$_id", upserted_id]}}}]
    elif not next(iter(update), "").startswith("$"):
        update = {**update, "_id": upserted_id}
    elif not any("_id" in fields for fields in update.values()):
        update = {**update, "$setOnInsert": {**update.get("$setOnInsert", {}), "_id": upserted_id}}
    return {**upsert, field: update}
