"""Decides from its statements whether a write is idempotent, and recognises its repetition.

A statement is an inserted document, or an entry of the `updates` or `deletes` array of a write
command, with the filter in "q" and the update in "u".
"""

from __future__ import annotations

import datetime as dt
import hashlib
import re
import time
from collections import Counter
from collections.abc import Mapping, Sequence
from itertools import chain

from bson import ObjectId, Regex

from saferetry._driver.types import Document

_RECENT = 300.0  # seconds within which a time or an ObjectId may be new in each attempt
_RANGE_OPERATORS = ("$gt", "$gte", "$lt", "$lte")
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


def is_multi(statement: Document) -> bool:
    """Return whether an update or delete statement may affect several documents."""
    return bool(statement.get("multi")) or statement.get("limit") == 0


def non_idempotent_digest(target: str, statements: Sequence[Document]) -> bytes | None:
    """Return a hash of the effects that a second run would add, or None if there are none.

    Args:
        target: identifies the deployment and the collection.
        statements: all statements of the write.
    """
    parts: list[object] = list(statements)
    try:
        if not _interact(statements):
            parts = [part for each in statements if (part := _non_idempotent_part(each))]
    except (AttributeError, TypeError, ValueError):
        return None  # malformed, so the server will reject it
    if not parts:
        return None
    text = repr((target, _mask_recent(parts)))
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=16).digest()


def _non_idempotent_part(statement: Document) -> object:
    """Return the part of a statement that would take effect twice, or None."""
    if "q" not in statement:  # an insert, whose `_id` may be new in each attempt
        return {name: value for name, value in statement.items() if name != "_id"} or "insert"
    query = statement["q"]
    update = statement.get("u", {})
    if not isinstance(update, Mapping):
        return statement  # a pipeline can do anything
    still_matches = (
        "u" in statement
        and all(name.startswith("$") for name in update)
        and not _field_names(query) & _field_names(update)
        and _is_equality_filter(query)
    )
    targets_one_id = not isinstance(query.get("_id", {}), Mapping)
    if not (is_multi(statement) or targets_one_id or still_matches):
        return statement  # the second run may pick another document
    if statement.get("upsert") and not still_matches:
        return statement  # the second run may not find what the first inserted
    if len(statement.get("arrayFilters") or ()) > 1:
        return statement  # one array filter may match what another has changed
    if is_multi(statement) and _stops_matching(query, update.get("$set", {})):
        return None
    repeated = {
        operator: fields
        for operator, fields in update.items()
        if operator.startswith("$") and not _is_idempotent(operator, fields)
    }
    return {"q": query, "u": repeated} if repeated else None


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
        and not isinstance(assignments[name], list)  # an array matches by its elements
        and _is_equality_filter({name: value})
        for name, value in query.items()
    )


def _is_equality_filter(query: Document) -> bool:
    return not any(
        name.startswith("$") or isinstance(value, Mapping | re.Pattern | Regex)
        for name, value in query.items()
    )


def _interact(statements: Sequence[Document]) -> bool:
    """Return whether one statement changes a field that another, multi-document one reads."""
    writes = [statement for statement in statements if "q" in statement]
    fields_read = [_fields_read(write) if is_multi(write) else set() for write in writes]
    readers = Counter(chain.from_iterable(fields_read))
    for write, own_reads in zip(writes, fields_read, strict=True):
        for field in _field_names(write.get("u")):
            if readers[field] > (1 if field in own_reads else 0):
                return True
    return False


def _fields_read(statement: Document) -> set[str]:
    update = statement.get("u")
    renamed = update.get("$rename") if isinstance(update, Mapping) else None
    return _field_names([statement["q"], renamed])


def _field_names(value: object) -> set[str]:
    """Return the first path component of each field in a filter or an update."""
    if isinstance(value, list):
        return set().union(*map(_field_names, value))
    if not isinstance(value, Mapping):
        return set()
    paths = {*value, *value.get("$rename", {}).values()}
    names = {path.split(".")[0] for path in paths if not path.startswith("$")}
    return names.union(*map(_field_names, value.values()))


def _mask_recent(value: object, *, is_filter: bool = False) -> object:
    """Mask the times and ids that a retry loop generates anew, except in equality filters."""
    if isinstance(value, Mapping):
        masked = {}
        for name, part in value.items():
            is_exact_match = name == "q" or (is_filter and name not in _RANGE_OPERATORS)
            masked[name] = _mask_recent(part, is_filter=is_exact_match)
        return masked
    if isinstance(value, list | tuple):
        return [_mask_recent(part, is_filter=is_filter) for part in value]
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
