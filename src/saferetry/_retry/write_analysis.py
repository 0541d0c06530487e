"""Decides from its statements whether a write is idempotent, and recognises its repetition.

A statement is an inserted document, or an entry of the `updates` or `deletes` array of a write
command, with the filter in "q" and the update in "u". What cannot be analysed counts as not
idempotent.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import re
import time
from collections import Counter, defaultdict
from collections.abc import Mapping, Sequence
from itertools import chain

from bson import ObjectId, Regex

from saferetry._driver.bulk import Member
from saferetry._driver.types import Document

_RECENT = 300.0  # seconds within which a time or an ObjectId may be new in each attempt
_RANGE_OPERATORS = ("$gt", "$gte", "$lt", "$lte")
_KNOWN_FIELDS = frozenset(
    {"q", "u", "multi", "limit", "upsert", "arrayFilters", "collation", "hint", "sort"}
)
_ANY_FIELD = "$"
_LOGICAL_OPERATORS = ("$and", "$or", "$nor")
_RANDOM_OPERATORS = frozenset({"$rand", "$sampleRate", "$where", "$function"})  # scripts may be
_IDEMPOTENT_OPERATORS = frozenset(
    {
        "$set",
        "$unset",
        "$min",
        "$max",
        "$pull",
        "$pullAll",
        "$setOnInsert",
        "$currentDate",
        "$rename",
    }
)


def is_multi(member: Member) -> bool:
    """Return whether an update or delete may affect several documents."""
    if member.kind == "update":
        return bool(member.statement.get("multi"))
    return member.kind == "delete" and member.statement["limit"] != 1


def non_idempotent_digest(deployment: str, members: Sequence[Member]) -> bytes | None:
    """Return a hash of the effects that a second run would add, or None if there are none.

    Args:
        deployment: identifies the servers.
        members: all statements of the write.
    """
    try:
        parts = list(map(_whole if _interact(members) else _non_idempotent_part, members))
    except (AttributeError, LookupError, RecursionError, TypeError, ValueError):
        parts = list(map(_whole, members))
    effects = [
        (member.kind, member.namespace, _comparable(member, part))
        for member, part in zip(members, parts, strict=True)
        if part is not None
    ]
    if not effects:
        return None
    text = repr((deployment, effects))
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=16).digest()


def _whole(member: Member) -> Document:
    if member.kind == "insert":  # its `_id` may be new in each attempt
        return {name: value for name, value in member.statement.items() if name != "_id"}
    return member.statement


def _non_idempotent_part(member: Member) -> Document | None:
    """Return the part of a statement that would take effect twice, or None."""
    statement = member.statement
    if member.kind == "insert" or statement.keys() - _KNOWN_FIELDS or _is_random(statement["q"]):
        return _whole(member)
    query = statement["q"]
    update = statement["u"] if member.kind == "update" else {}
    if not isinstance(update, Mapping):
        return statement  # a pipeline can do anything
    still_matches = (
        bool(update)
        and all(name.startswith("$") for name in update)
        and not _field_names([query, statement.get("sort")]) & _field_names(update)
        and _is_equality_filter(query)
    )
    compares_exactly = "collation" not in statement
    targets_one_id = compares_exactly and _is_equality_filter({"_id": query.get("_id", {})})
    if not (is_multi(member) or targets_one_id or still_matches):
        return statement  # the second run may pick another document
    if statement.get("upsert") and not still_matches:
        return statement  # the second run may not find what the first inserted
    if len(statement.get("arrayFilters") or ()) > 1:
        return statement  # one array filter may match what another has changed
    if is_multi(member) and compares_exactly and _stops_matching(query, update.get("$set", {})):
        return None
    repeated = {
        operator: fields
        for operator, fields in update.items()
        if operator.startswith("$") and not _is_idempotent(operator, fields)
    }
    return {"q": query, "u": repeated} if repeated else None


def _is_random(value: object) -> bool:
    """Return whether a filter may match other documents although none has changed."""
    if isinstance(value, Mapping):
        return not _RANDOM_OPERATORS.isdisjoint(value) or any(map(_is_random, value.values()))
    return isinstance(value, list | tuple) and any(map(_is_random, value))


def _is_idempotent(operator: str, fields: Document) -> bool:
    if any("$" in str(field).split(".") for field in fields):
        return False  # the positional operator may pick another element the second time
    if operator == "$addToSet":
        return _mask_recent(fields) == fields
    if operator == "$bit":
        return "xor" not in repr(fields)
    return operator in _IDEMPOTENT_OPERATORS


def _stops_matching(query: Document, assignments: Document) -> bool:
    """Return whether a document no longer matches the filter after a `$set`."""
    return any(
        assignments.get(name, value) != value
        and not isinstance(assignments[name], list | tuple)  # an array matches by its elements
        and _is_equality_filter({name: value})
        for name, value in query.items()
    )


def _is_equality_filter(query: Document) -> bool:
    return not any(
        name.startswith("$") or isinstance(value, Mapping | re.Pattern | Regex)
        for name, value in query.items()
    )


def _interact(members: Sequence[Member]) -> bool:
    """Return whether one statement may change a field that another one reads."""
    by_namespace = defaultdict(list)
    for member in members:
        if member.kind != "insert":
            by_namespace[member.namespace].append(member)
    return any(map(_interact_in_collection, by_namespace.values()))


def _interact_in_collection(writes: Sequence[Member]) -> bool:
    fields_read = list(map(_fields_read, writes))
    readers = Counter(chain.from_iterable(fields_read))
    for write, own_reads in zip(writes, fields_read, strict=True):
        if write.kind == "update":
            for field in _field_names(write.statement["u"]) | {_ANY_FIELD}:
                if readers[field] > (1 if field in own_reads else 0):
                    return True
    return False


def _fields_read(write: Member) -> set[str]:
    query = write.statement["q"]
    update = write.statement.get("u")
    renamed = update.get("$rename") if isinstance(update, Mapping) else None
    fields = _field_names([query, renamed])
    if not is_multi(write):
        fields.discard("_id")  # replacements repeat it, but cannot change it
    return fields | {_ANY_FIELD} if _hides_fields(query) else fields


def _hides_fields(query: Document) -> bool:
    """Return whether a filter reads fields that are not among its keys, as `$expr` does."""
    return any(
        any(map(_hides_fields, value)) if name in _LOGICAL_OPERATORS else name.startswith("$")
        for name, value in query.items()
    )


def _field_names(value: object) -> set[str]:
    """Return the first path component of each field in a filter or an update."""
    if isinstance(value, list | tuple):
        return set().union(*map(_field_names, value))
    if not isinstance(value, Mapping):
        return set()
    paths = {*value, *value.get("$rename", {}).values()}
    names = {path.split(".")[0] for path in paths if not path.startswith("$")}
    return names.union(*map(_field_names, value.values()))


def _comparable(member: Member, part: Document) -> Document:
    """Return a part of a statement in the form that it has in every attempt."""
    return {
        name: _mask_recent(value, is_filter=member.kind != "insert" and name == "q")
        for name, value in part.items()
    }


def _mask_recent(value: object, *, is_filter: bool = False) -> object:
    """Mask the times and ids that a retry loop generates anew, except in equality filters."""
    if isinstance(value, Mapping):
        masked = {}
        for name, part in value.items():
            is_exact_match = is_filter and name not in _RANGE_OPERATORS
            masked[name] = _mask_recent(part, is_filter=is_exact_match)
        return masked
    if isinstance(value, list | tuple):
        return [_mask_recent(part, is_filter=is_filter) for part in value]
    if type(value).__repr__ is object.__repr__:
        return type(value)  # a custom type, of which only the address would be compared
    return "new" if not is_filter and _is_recent(value) else value


def _is_recent(value: object) -> bool:
    """Return whether a value is a recent time, in any common form, or a recent ObjectId."""
    try:
        if isinstance(value, str):
            value = dt.datetime.fromisoformat(value)
        if isinstance(value, ObjectId):
            value = value.generation_time
        if isinstance(value, dt.datetime):
            # A naive time is local, or comes from `utcnow`.
            zones = (value.tzinfo,) if value.tzinfo else (None, dt.UTC)
            return any(_is_recent(value.replace(tzinfo=zone).timestamp()) for zone in zones)
    except (ValueError, OverflowError):
        return False
    if not isinstance(value, int | float):
        return False
    return any(abs(time.time() - value / per_second) < _RECENT for per_second in (1, 1_000))
