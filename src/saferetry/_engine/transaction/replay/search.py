"""Finds the rejected operations of an unordered bulk write in small transactions.

In a transaction the server stops at the first write error, so resending the whole bulk write after
each one takes quadratic time. Instead, the writes are divided into groups that cannot affect each
other. A few groups at a time are tried in a transaction that is never committed. The server alone
decides what is rejected, and does so as it would in the whole transaction.

Writes that may affect each other stay in one group, so a doubt costs only time.

Splitting such a group could lose data. For example, an insert that is tried without the delete
before it would be reported as a duplicate, and be left out.

Looking for duplicates before an insert is no alternative to this search. It would need a rule for
each type of index, and would help no other kind of write.
"""

import math
from collections import defaultdict
from collections.abc import Hashable, Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from itertools import chain
from typing import NamedTuple
from uuid import UUID

import bson
from bson import ObjectId
from bson.codec_options import CodecOptions
from pymongo.read_preferences import ReadPreference

from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.driver.operation import CODEC_ERRORS
from saferetry._client.driver.types import AnyClient, Document

_MIN_CHUNK = 4  # groups; about as cheap as the command that carries them
_MAX_CHUNK = 256
_EQUAL_IF_ENCODED_EQUALLY = (str, bytes, ObjectId, UUID, datetime, type(None))


class UniqueIndex(NamedTuple):
    """An index in which two writes can collide."""

    fields: tuple[str, ...]
    has_collation: bool = False


_ID_INDEX = UniqueIndex(("_id",))
type Indexes = Mapping[Namespace, Sequence[UniqueIndex]]  # that of `_id` comes first


class WriteIndex(NamedTuple):
    """Where a write is: its statement's index in the log, and its own in that statement."""

    statement: int
    write: int


type Writes = Mapping[WriteIndex, tuple[WriteOperation, CodecOptions[Document]]]


class RejectionSearch:
    """The groups of writes that have not been tried yet.

    Args:
        writes: the transaction's writes to the collections of the bulk write, in their order. The
            bulk write's own come last.
        indexes: the unique indexes of those collections.
    """

    def __init__(self, writes: Writes, indexes: Indexes) -> None:
        bulk = max((position.statement for position in writes), default=None)
        keys = {
            position: _keys_of(write, indexes[write.namespace], codec)
            for position, (write, codec) in writes.items()
        }
        # A write with unknown keys may depend on any earlier one, and any later one on it.
        last_unknown = max((each.statement for each in keys if keys[each] is None), default=-1)
        self._always = [each for each in keys if each.statement <= last_unknown]
        groups = _groups({each: keys[each] or () for each in keys if each.statement > last_unknown})
        self._groups = [group for group in groups if group[-1].statement == bulk]
        if last_unknown == bulk:
            self._groups = [[]]
        self._size = _MIN_CHUNK

    @property
    def is_complete(self) -> bool:
        """Whether all groups have been tried."""
        return not self._groups

    def chunk(self) -> dict[int, list[int]]:
        """Return the writes to try next: their indexes, by statement, all in their order."""
        chunk = defaultdict(list)
        for position in sorted(chain(self._always, *self._groups[: self._size])):
            chunk[position.statement].append(position.write)
        return chunk

    def on_accepted(self) -> None:
        """Move on to a larger chunk."""
        del self._groups[: self._size]
        self._size = min(2 * self._size, _MAX_CHUNK)

    def on_rejected(self) -> None:
        """Try a smaller chunk, because its writes are sent again after each rejection."""
        self._size = max(self._size // 2, _MIN_CHUNK)

    def give_up(self) -> None:
        """Leave the remaining rejections to the whole bulk write."""
        self._groups = []


def unique_indexes(client: AnyClient, namespaces: Iterable[Namespace]) -> Steps[Indexes]:
    """Look up the unique indexes of some collections, outside the transaction."""
    indexes = {}
    for namespace in namespaces:
        collection = client.get_database(namespace.database).get_collection(
            namespace.collection, read_preference=ReadPreference.PRIMARY
        )
        information: dict[str, Document] = yield collection.index_information
        id_index, others = _ID_INDEX, []
        for spec in information.values():
            # MongoDB 9.0 can also report the absence of a collation, as "simple" (SERVER-89953).
            locale = spec.get("collation", {}).get("locale", "simple")
            index = UniqueIndex(tuple(field for field, _ in spec["key"]), locale != "simple")
            if index.fields == _ID_INDEX.fields:
                id_index = index if index.has_collation else id_index
            elif spec.get("unique") or spec.get("prepareUnique"):
                others.append(index)
        indexes[namespace] = [id_index, *others]
    return indexes


def _groups(keys: Mapping[WriteIndex, Iterable[Hashable]]) -> Iterator[list[WriteIndex]]:
    """Yield the writes that are connected by common keys, each group in its order."""
    writes_by_key = defaultdict(list)
    for position in keys:
        for key in keys[position]:
            writes_by_key[key].append(position)
    seen = set()
    for first in keys:
        group, pending = [], [first]
        while pending:
            if (position := pending.pop()) not in seen:
                seen.add(position)
                group.append(position)
                for key in keys[position]:
                    pending += writes_by_key.pop(key, ())
        if group:
            yield sorted(group)


def _keys_of(
    write: WriteOperation, indexes: Sequence[UniqueIndex], codec: CodecOptions[Document]
) -> list[Hashable] | None:
    """Return the entries of unique indexes that a write may use or free; None if unknown."""
    document = write.statement
    if write.kind != "insert":
        document = write.statement["q"] or {}  # the driver leaves None to the server
        if len(indexes) > 1 or "_id" not in document or "collation" in write.statement:
            return None
    keys: list[Hashable] = []
    for index in indexes:
        try:
            values = [_value_at(document, field) for field in index.fields]
            key = tuple(_comparable(value, index, codec) for value in values)
        except CODEC_ERRORS:
            return None
        keys.append((write.namespace, index, key))
    return keys


def _value_at(value: object, field: str) -> object:
    """Return the value of a dotted field, or the first array on the way to it."""
    for name in field.split("."):
        if not isinstance(value, list):
            value = value.get(name) if isinstance(value, Mapping) else None
    return value


def _comparable(value: object, index: UniqueIndex, codec: CodecOptions[Document]) -> Hashable:
    """Return something that is equal for all values that are equal in an index.

    Raises:
        TypeError: the value may stand for many, as an array or a query operator does, or may equal
            one of another type.
    """
    if isinstance(value, str) and index.has_collation:
        return str
    if isinstance(value, int) or (isinstance(value, float) and not math.isnan(value)):
        return value
    if isinstance(value, _EQUAL_IF_ENCODED_EQUALLY):
        return bson.encode({"": value}, codec_options=codec)
    if isinstance(value, Mapping) and not any(str(name).startswith("$") for name in value):
        return tuple((name, _comparable(part, index, codec)) for name, part in value.items())
    raise TypeError(type(value))
