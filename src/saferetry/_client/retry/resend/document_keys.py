"""Tells from their filters which operations of a bulk write concern different documents.

The order of two operations matters only if they change the same document, and the client has only
their text to judge that by. An operation's *key* consists of the values that its filter demands and
its update leaves alone. Operations with equal keys form a *chain*, whose order a resend must keep.

For example, an update with the filter `{"sku": "a", "state": "new", "stock": {"$gt": 0}}` sets
`state` to "sold". Its key is `{"sku": "a"}`, and the rest of its filter counts as conditions. An
update with the key `{"sku": "b"}` is in another chain.

Different values are not proof, because a field may be an array that holds both. Where one replica
set runs the whole write, a long chain does no harm, so only `_id` separates operations. Across
shards it could make the call raise, so other fields count too. Those that come from `$and`, or that
an `_id` contradicts, count only once `shared_documents.py` has asked the server.
"""

from collections import Counter, defaultdict
from collections.abc import Collection, Hashable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import bson
from bson.codec_options import CodecOptions, DatetimeConversion
from bson.decimal128 import Decimal128
from bson.regex import Regex

from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.driver.types import Document

_PLAIN_CODEC: CodecOptions[Any] = CodecOptions(datetime_conversion=DatetimeConversion.DATETIME_AUTO)
_ASSIGNING_STAGES = ("$set", "$addFields")
_SIMPLE_COLLATION = {"locale": "simple"}

type Keys = dict[Namespace, dict[int, Document]]  # by collection and statement id


class Chain(NamedTuple):
    """Operations on one collection that may concern the same document.

    Attributes:
        indexes: their statement ids, in ascending order.
        key: the values that all of their filters demand.
    """

    indexes: list[int]
    key: Document


def chains_by_key(all_keys: Keys) -> list[Chain]:
    """Group the operations by the fields that all filters on their collection have."""
    chains = []
    for keys in all_keys.values():
        fields = shared_fields(keys.values())
        chains += [
            Chain(group, {field: keys[group[0]][field] for field in fields})
            for group in group_by(keys, fields)
        ]
    return chains


def chains_by_id(all_keys: Keys) -> list[Chain]:
    """Group the operations by `_id` alone, or else by their collection.

    Any other field may be an array, and the collection's collation may ignore case.
    """
    chains = []
    for keys in all_keys.values():
        fields = ["_id"] if "_id" in shared_fields(keys.values()) else []
        chains += [Chain(group, {}) for group in group_by(keys, fields, ignore_case=True)]
    return chains


def ambiguous_fields(keys: Mapping[int, Document]) -> list[str]:
    """Return the fields that all keys on a collection have, and in which two of one `_id` differ.

    Unless such a field is in the shard key, it may be an array with both values.
    """
    with_id = {index: key for index, key in keys.items() if "_id" in key}
    groups = [group for group in group_by(with_id, ["_id"]) if len(group) > 1]
    return [
        field
        for field in shared_fields(keys.values())
        if any(len({comparable(keys[index][field]) for index in group}) > 1 for group in groups)
    ]


def without_fields(keys: Mapping[int, Document], fields: Collection[str]) -> dict[int, Document]:
    """Return the keys on a collection without these fields, which then count as conditions."""
    return {
        index: {field: value for field, value in key.items() if field not in fields}
        for index, key in keys.items()
    }


def nested_fields(keys: Mapping[int, Document], writes: Sequence[WriteOperation]) -> list[str]:
    """Return the fields in which the keys on a collection differ, and that one has from `$and`."""
    queries = [writes[index].statement["q"] for index in keys if writes[index].kind != "insert"]
    return [
        field
        for field in shared_fields(keys.values())
        if any(field not in query for query in queries) and len(group_by(keys, [field])) > 1
    ]


def trusted_keys(writes: Sequence[WriteOperation], codec: CodecOptions[Any]) -> Keys:
    """Return the keys of a command without their `ambiguous_fields` and `nested_fields`."""
    return {
        namespace: without_fields(keys, [*ambiguous_fields(keys), *nested_fields(keys, writes)])
        for namespace, keys in keys_of(writes, codec).items()
    }


def flattened(query: Document) -> Document:
    """Return an equivalent filter that has `$and` only for the fields that it tests repeatedly."""
    if not _are_clauses(query.get("$and")):
        return query
    flat = {name: condition for name, condition in query.items() if name != "$and"}
    nested = list(_conjuncts({"$and": query["$and"]}))
    counts = Counter([*flat, *(name for name, _ in nested)])
    for name, condition in nested:
        if counts[name] == 1 and name != "$and":
            flat[name] = condition
        else:
            flat.setdefault("$and", []).append({name: condition})
    return flat


def _conjuncts(query: Document) -> Iterator[tuple[str, Any]]:
    """Yield each name and condition that a filter demands, also from within `$and`."""
    for name, condition in query.items():
        if name == "$and" and _are_clauses(condition):
            for clause in condition:
                yield from _conjuncts(clause)
        else:
            yield name, condition


def _are_clauses(value: object) -> bool:
    """Return whether a value is a list of filters. The server rejects any other for `$and`."""
    return isinstance(value, list | tuple) and all(isinstance(each, Mapping) for each in value)


def has_operators(value: object) -> bool:
    """Return whether a condition or an update consists of operators, and is not a plain value."""
    return isinstance(value, Mapping) and any(name.startswith("$") for name in value)


def equal_to(values: Document) -> Document:
    """Return a filter for the documents that have these values."""
    return {field: {"$eq": value} for field, value in values.items()}


def keys_of(writes: Sequence[WriteOperation], codec: CodecOptions[Any]) -> Keys:
    """Return the key of each operation of a command; see `key_of`."""
    keys: Keys = defaultdict(dict)
    for index, write in enumerate(writes):
        keys[write.namespace][index] = key_of(write, codec)
    return keys


def key_of(write: WriteOperation, codec: CodecOptions[Any]) -> dict[str, object]:
    """Return the fields whose values an operation's document has both before and after it."""
    statement = write.statement
    if write.kind == "insert":
        return _equalities(statement, codec)
    if statement.get("collation", _SIMPLE_COLLATION) != _SIMPLE_COLLATION:
        return {}
    return {
        field: value
        for field, value in _equalities(flattened(statement["q"]), codec).items()
        if write.kind == "delete" or field == "_id" or _keeps(statement["u"], field, value, codec)
    }


def shared_fields(keys: Iterable[Document]) -> list[str]:
    """Return the fields that all of at least one key have."""
    return sorted(set.intersection(*map(set, keys)))


def group_by(
    keys: Mapping[int, Document], fields: list[str], *, ignore_case: bool = False
) -> list[list[int]]:
    """Return the indexes of the keys, grouped by their values in these fields."""
    groups = defaultdict(list)
    for index, key in keys.items():
        values = tuple(comparable(key[field], ignore_case=ignore_case) for field in fields)
        groups[values].append(index)
    return list(groups.values())


def _equalities(query: Document, codec: CodecOptions[Any]) -> dict[str, object]:
    """Return the single values that a filter demands, as the server receives them."""
    equalities = {}
    for field, condition in as_sent(query, codec).items():
        value = condition
        if has_operators(condition):
            if "$eq" not in condition:
                continue
            value = condition["$eq"]
        if not (field.startswith("$") or isinstance(value, Regex | list)):
            equalities[field] = value
    return equalities


def _keeps(update: Any, field: str, value: object, codec: CodecOptions[Any]) -> bool:
    """Return whether an update or a replacement leaves a field at this value."""
    if not isinstance(update, Mapping):  # a pipeline
        return all(
            name in _ASSIGNING_STAGES and not any(_overlaps(path, field) for path in assignments)
            for stage in update
            for name, assignments in stage.items()
        )
    if not any(name.startswith("$") for name in update):
        return _assigns(update, field, value, codec)
    for operator, changes in update.items():
        paths = [*changes, *changes.values()] if operator == "$rename" else changes
        if operator == "$setOnInsert" or not any(_overlaps(path, field) for path in paths):
            continue
        if operator != "$set" or not _assigns(changes, field, value, codec):
            return False
    return True


def _overlaps(path: str, field: str) -> bool:
    """Return whether writing a path may change a field. An array's index can stand for any part."""
    for written, tested in zip(path.split("."), field.split("."), strict=False):
        if written.startswith("$") or written.isdigit():
            return True
        if written != tested:
            return False
    return True


def _assigns(document: Document, field: str, value: object, codec: CodecOptions[Any]) -> bool:
    """Return whether a replacement, or the argument of `$set`, has this value in a field."""
    found: Any = document
    for name in [field] if field in document else field.split("."):
        if not isinstance(found, Mapping) or name not in found:
            return False
        found = found[name]
    return comparable(as_sent({"value": found}, codec)["value"]) == comparable(value)


def as_sent(document: Document, codec: CodecOptions[Any]) -> dict[str, Any]:
    """Return a copy of a document with the plain types and the precision that BSON gives it."""
    sent: dict[str, Any] = bson.decode(bson.encode(document, codec_options=codec), _PLAIN_CODEC)
    return sent


def comparable(value: object, *, ignore_case: bool = False) -> Hashable:
    """Return something that is equal for the values that the server takes for equal."""
    if isinstance(value, Mapping):
        return tuple(
            (name, comparable(part, ignore_case=ignore_case)) for name, part in value.items()
        )
    if isinstance(value, list):
        return (list, *(comparable(part, ignore_case=ignore_case) for part in value))
    if isinstance(value, Decimal128) and value.to_decimal().is_finite():
        return value.to_decimal()
    if isinstance(value, str):
        return (str, value.casefold() if ignore_case else value)
    if isinstance(value, int | float) and not isinstance(value, bool):
        return value
    return bson.encode({"value": value})
