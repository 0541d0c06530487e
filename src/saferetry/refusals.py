"""Multi-document writes that must not run twice: refused where a caller's own loop would repeat one.

The server keeps no memory of `update_many`, `delete_many` and bulks with such members. After an error in mid-write nobody
knows how much of it took effect. A second run is harmless for `$set`, and adds up for `$inc`.
"""

from __future__ import annotations

import datetime as dt
import hashlib
import re
import threading
import time
import weakref
from collections import Counter
from collections.abc import Iterable, Mapping
from functools import partial
from itertools import chain
from typing import Any

from bson import ObjectId, Regex
from pymongo.errors import PyMongoError

from saferetry._steps import Steps, current_task
from saferetry.errors import RetryRefusedError

WINDOW = 60.0  # seconds: a loop of the same thread or task comes back sooner
_NEW = 300.0  # seconds
_EFFECTS = ("nInserted", "nUpserted", "nModified", "nRemoved")  # of a bulk
_COMPARISONS = ("$gt", "$gte", "$lt", "$lte")
_RUN_TWICE = frozenset({
    "$set", "$unset", "$min", "$max", "$pull", "$pullAll", "$setOnInsert", "$currentDate", "$rename",
})  # fmt: skip


class _Doubts(threading.local):
    """Multi-document writes of this thread that ended without a known outcome."""

    def __init__(self) -> None:
        self.known: list[
            tuple[bytes, Any, float]
        ] = []  # the write, whose it was (a task, or None), and until when


_doubts = _Doubts()


class MultiWrite:
    """An `update_many` or `delete_many`, or a bulk with such members.

    Args:
        collection: to which it is sent.
        operations: its inserts, updates and deletes, as the server gets them.
        let: their variables.
    """

    def __init__(self, collection: Any, operations: list[Any], let: Any) -> None:
        self._collection, self._operations, self._let = (
            collection,
            operations,
            {"let": let} if let else {},
        )
        # Not the client: a loop may make one for each try.
        servers = sorted(collection.database.client.topology_description.server_descriptions())
        self._place = f"{servers} {collection.full_name}"

    def remember(self) -> Any:
        """Note that it may have taken effect, and return the note; or None, if a second run would add nothing."""
        if write := what_adds_up(self._place, self._operations):
            task = current_task()
            _doubts.known.append((write, task and weakref.ref(task), time.monotonic() + WINDOW))
        return _doubts.known[-1] if write else None

    def check(self) -> None:
        """Refuse it if it equals a remembered one of this thread or task.

        A task that has ended counts for all of its thread: `asyncio.wait_for` gives each attempt one of its own.

        Raises:
            RetryRefusedError: it does.
        """
        _doubts.known = [doubt for doubt in _doubts.known if time.monotonic() < doubt[2]]
        write = what_adds_up(self._place, self._operations) if _doubts.known else b""
        for known, reference, _ in _doubts.known:
            task = reference and reference()
            if write == known and (task is None or task is current_task() or task.done()):
                raise RetryRefusedError(
                    "this multi-document write was not sent: an equal one failed here less than a minute ago, may have taken "
                    "effect in part or whole, and a second run would add up. Look at what it has done. An equal write that is "
                    "meant for another event is refused too. In a function decorated with `once` there is no such doubt."
                )

    def remember_if_begun(self, counts: Mapping[str, Any]) -> Steps[bool]:
        """Remember it if it may have changed something before the server refused it; tell whether it is remembered.

        It has not if the server refuses it also where it finds nothing. No code tells that: 2 is said of both.

        Args:
            counts: what it has done, and what was refused, as in `BulkWriteError.details`.
        """
        note = self.remember()  # first, as a cancellation may strike while the server is asked
        if note is None:
            return False
        if counts.get("writeConcernErrors") or any(map(counts.get, _EFFECTS)):
            return True
        refused = [self._operations[error["index"]] for error in counts["writeErrors"]]
        updates = [
            {
                **each,
                "q": {**each["q"], "$and": [*each["q"].get("$and", ()), {"_id": {"$in": []}}]},
                "upsert": False,
            }
            for each in refused
            if is_multi(each) and "u" in each
        ]
        if updates:
            ask = partial(
                self._collection.database.command,
                codec_options=self._collection.codec_options,
                **self._let,
            )
            question = {"updates": updates, "ordered": False, "writeConcern": {"w": 1}}
            try:
                answer = yield partial(ask, "update", self._collection.name, **question)
            except PyMongoError:
                return True
            if len(answer.get("writeErrors", ())) < len(updates):
                return True
        _doubts.known = [doubt for doubt in _doubts.known if doubt is not note]
        return False


def what_adds_up(namespace: str, operations: Iterable[Any]) -> bytes:
    """Return a fingerprint of what a second run would add to the first, or nothing if that is nothing.

    Args:
        namespace: "database.collection".
        operations: inserts, updates and deletes as the server gets them.
    """
    operations = list(operations)
    try:
        parts = (
            operations
            if _meet(operations)
            else [part for each in operations if (part := _part(each))]
        )
    except (AttributeError, TypeError, ValueError):
        return b""  # the server will refuse it
    text = repr((namespace, _lasting(parts)))
    return hashlib.blake2b(text.encode(errors="replace"), digest_size=16).digest() if parts else b""


def _lasting(value: Any, *, is_filter: bool = False) -> Any:
    """Return a value without what a loop makes anew for each attempt: the time, and ids. A filter's own ids count."""
    if isinstance(value, Mapping):
        return {
            name: _lasting(part, is_filter=name == "q" or (is_filter and name not in _COMPARISONS))
            for name, part in value.items()
        }
    if isinstance(value, list | tuple):
        return [_lasting(part, is_filter=is_filter) for part in value]
    return "new" if not is_filter and _is_new(value) else value


def _is_new(value: Any) -> bool:
    """Tell whether a value is a time of the last minutes, in any form, or an id that was made in them."""
    try:
        if isinstance(value, str):
            value = dt.datetime.fromisoformat(value)
        if isinstance(value, ObjectId):
            value = value.generation_time
        if isinstance(value, dt.datetime):
            zones = (
                (value.tzinfo,) if value.tzinfo else (None, dt.UTC)
            )  # local time, or UTC as `utcnow` gives it
            return any(_is_new(value.replace(tzinfo=zone).timestamp()) for zone in zones)
    except (ValueError, OverflowError):
        return False
    return isinstance(value, int | float) and any(
        abs(time.time() - value / unit) < _NEW for unit in (1, 1_000)
    )


def _meet(operations: list[Any]) -> bool:
    """Tell whether one operation of a bulk changes what another one selects: a second run finds what it has left."""
    writes = [each for each in operations if "q" in each]
    selected = [
        _fields([each["q"], _renamed(each)]) if is_multi(each) else set() for each in writes
    ]
    by = Counter(chain.from_iterable(selected))  # how many operations select by a field
    return any(
        by[field] > (field in own)
        for each, own in zip(writes, selected, strict=True)
        for field in _fields(each.get("u"))
    )


def _renamed(operation: Mapping[str, Any]) -> Any:
    update = operation.get("u")
    return update.get("$rename") if isinstance(update, Mapping) else None


def _fields(value: Any) -> set[str]:
    """Return the names of all fields in a filter or an update, as far as the first dot."""
    if isinstance(value, list):
        return set().union(*map(_fields, value))
    if not isinstance(value, Mapping):
        return set()
    names = {*value, *value.get("$rename", {}).values()}
    return {name.split(".")[0] for name in names if not name.startswith("$")}.union(
        *map(_fields, value.values())
    )


def is_multi(operation: Mapping[str, Any]) -> bool:
    """Tell whether an update or delete, as the server gets it, may touch several documents."""
    return bool(operation.get("multi")) or operation.get("limit") == 0


def _part(operation: Mapping[str, Any]) -> Any:
    """Return what an operation adds if it runs twice; what is new in each attempt, as an `_id`, is no part of it."""
    if "q" not in operation:
        return {name: value for name, value in operation.items() if name != "_id"} or "insert"
    query, update = operation["q"], operation.get("u", {})
    if not isinstance(update, Mapping):
        return operation  # a pipeline: it may do anything
    has_operators = all(name.startswith("$") for name in update)
    finds_it_again = (
        "u" in operation
        and has_operators
        and not _fields(query) & _fields(update)
        and _is_plain(query)
    )
    if not is_multi(operation) and isinstance(query.get("_id", {}), Mapping) and not finds_it_again:
        return operation  # one document, and then another one
    if (operation.get("upsert") and not finds_it_again) or len(
        operation.get("arrayFilters") or ()
    ) > 1:
        return operation  # it may insert what its filter does not find the next time, or one filter finds what another made
    if is_multi(operation) and _leaves(query, update.get("$set", {})):
        return None
    added = {
        name: fields
        for name, fields in update.items()
        if name.startswith("$") and _adds_up(name, fields)
    }
    return {"q": query, "u": added} if added else None


def _leaves(query: Mapping[str, Any], to: Mapping[str, Any]) -> bool:
    """Tell whether a filter no longer finds what was set to these values; it finds a list by its members."""
    changed = [
        name
        for name, value in query.items()
        if to.get(name, value) != value and not isinstance(to[name], list)
    ]
    return any(_is_plain({name: query[name]}) for name in changed)


def _is_plain(query: Mapping[str, Any]) -> bool:
    """Tell whether a filter only names values."""
    return not any(
        name.startswith("$") or isinstance(value, Mapping | re.Pattern | Regex)
        for name, value in query.items()
    )


def _adds_up(operator: str, fields: Any) -> bool:
    # "log.$" is the first element that matches: another one the second time.
    if any("$" in str(field).split(".") for field in fields):
        return True
    if operator == "$addToSet":
        return bool(_lasting(fields) != fields)
    return "xor" in repr(fields) if operator == "$bit" else operator not in _RUN_TWICE
