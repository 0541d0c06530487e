"""Finding, releasing and discarding the calls that are no longer retried.

No worker claims a parked call, so all of this is safe while workers run. A waiting call whose
function is gone can be found and discarded too, unless a worker claims it in between.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Collection, Sequence
from dataclasses import dataclass
from functools import partial

from bson import ObjectId
from pymongo import DeleteOne, UpdateOne

from saferetry._base.steps import Steps
from saferetry._driver.types import Document
from saferetry._outbox.store import IS_CALL, IS_PARKED, OutboxStore

_FIELDS = ("id", "call", "ts", "parked", "due", "attempts", "error", "reason")
_RELEASE = {
    "$currentDate": {"due": True},
    "$set": {"attempts": 0},
    "$unset": {"parked": True, "first": True},
}


@dataclass(frozen=True, slots=True)
class ParkedCall:
    """A call as it was when it was read. The times are in UTC.

    Attributes:
        document_id: its `_id` in the outbox.
        id: its idempotency key, by which logs and events name it.
        function: the name of its function.
        recorded: when its handler stored it.
        parked: when it was parked; None if it is waiting.
        due: when a worker may claim it; None if it is parked.
        attempts: how often it has been tried.
        error: the name of its latest error; None if each attempt crashed or never ended.
        reason: what is known about that error. It may contain users' data.
        arguments: `args` and `kwargs` in BSON's types, if they were read.
    """

    document_id: ObjectId
    id: str
    function: str
    recorded: dt.datetime
    parked: dt.datetime | None
    due: dt.datetime | None
    attempts: int
    error: str | None
    reason: str | None
    arguments: Document

    @property
    def if_unchanged(self) -> Document:
        """The filter that matches it, unless it has been released or claimed since."""
        if self.parked is None:
            return {"_id": self.document_id, "due": self.due}
        return {"_id": self.document_id, "parked": self.parked}


def find_parked(
    store: OutboxStore,
    ids: Collection[str] = (),
    function: str | None = None,
    *,
    with_arguments: bool = False,
) -> Steps[list[ParkedCall]]:
    """Return the app's parked calls, or those with these IDs or this function, the oldest first."""
    return (yield from _find(store, IS_PARKED, ids, function, with_arguments=with_arguments))


def find_unknown(
    store: OutboxStore,
    known: Collection[str],
    ids: Collection[str] = (),
    function: str | None = None,
    *,
    with_arguments: bool = False,
) -> Steps[list[ParkedCall]]:
    """Like `find_parked`, for the waiting and parked calls of any function but the `known`."""
    is_unknown = {"$and": [IS_CALL, {"call": {"$nin": list(known)}}]}
    return (yield from _find(store, is_unknown, ids, function, with_arguments=with_arguments))


def _find(
    store: OutboxStore,
    condition: Document,
    ids: Collection[str],
    function: str | None,
    *,
    with_arguments: bool,
) -> Steps[list[ParkedCall]]:
    query = {"app": store.app, **condition}
    if ids:
        query["id"] = {"$in": list(ids)}
    if function is not None:
        query["call"] = function
    arguments = ("args", "kwargs") if with_arguments else ()
    find = partial(store.collection.find, query, [*_FIELDS, *arguments])
    documents = yield from store.read_calls(lambda **options: find(**options).to_list())
    return [
        ParkedCall(
            document_id=document["_id"],
            id=document["id"],
            function=document["call"],
            recorded=document["ts"].as_datetime(),
            parked=_in_utc(document.get("parked")),
            due=_in_utc(document.get("due")),
            attempts=document["attempts"],
            error=document.get("error"),
            reason=document.get("reason"),
            arguments={name: document[name] for name in arguments},
        )
        for document in sorted(documents, key=lambda document: document["ts"])
    ]


def _in_utc(time: dt.datetime | None) -> dt.datetime | None:
    return None if time is None else time.replace(tzinfo=dt.UTC)


def release(store: OutboxStore, calls: Sequence[ParkedCall]) -> Steps[int]:
    """Make one or more calls due as if they were new, and return how many were still parked."""
    requests = [UpdateOne(call.if_unchanged, _RELEASE) for call in calls]
    result = yield lambda: store.collection.bulk_write(requests, ordered=False)
    return int(result.modified_count)


def discard(store: OutboxStore, calls: Sequence[ParkedCall]) -> Steps[int]:
    """Delete one or more calls, and return how many were still as they had been read."""
    requests = [DeleteOne(call.if_unchanged) for call in calls]
    result = yield lambda: store.collection.bulk_write(requests, ordered=False)
    return int(result.deleted_count)


def release_parked(store: OutboxStore) -> Steps[int]:
    """Make all parked calls due as if they were new, and return their number."""
    result = yield lambda: store.collection.update_many({"app": store.app, **IS_PARKED}, _RELEASE)
    return int(result.modified_count)
