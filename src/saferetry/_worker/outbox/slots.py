"""Gives each key of a timer's function one timer at most. Such a place is a *slot*.

A handler that sets or cancels a slot's timer deletes the old document, without which the old timer
cannot commit. A replacement has a new, random `_id`, or a worker that is still running the old
timer would take the new document for its own.

A deletion that finds nothing conflicts with nothing, and so misses a timer that was committed after
the transaction's snapshot. The unique index turns that into a write conflict, provided that the
transaction inserts something. A cancellation therefore inserts a *placeholder*, and deletes it.
"""

from collections.abc import Sequence
from functools import partial

from pymongo import DeleteOne, IndexModel

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyCollection, AnySession, Document, in_session

SLOT_INDEX = IndexModel(
    ["app", "slot"], unique=True, partialFilterExpression={"slot": {"$exists": True}}
)


def slot_for(key: str, function: str) -> Document:
    """Return the field `slot`. The key comes first, so that the index finds it for any function."""
    return {"key": key, "function": function}


def is_cancellation(item: Document) -> bool:
    """Return whether a staged item only empties a slot."""
    return "slot" in item and "call" not in item


def vacate(
    outbox: AnyCollection, app: str, items: Sequence[Document], session: AnySession
) -> Steps[list[Document]]:
    """Delete the timers in the slots of these staged items, and return the items to insert.

    Of the items for one slot, only the last is returned. A cancellation is returned as a
    placeholder, unless every slot had a timer.
    """
    last = {(*each["slot"].values(),): each for each in items if "slot" in each}
    # With one `$in` instead, the planner can choose another index, and read all of the app's items.
    requests = [DeleteOne({"app": app, "slot": each["slot"]}) for each in last.values()]
    result = yield partial(outbox.bulk_write, requests, **in_session(session))
    needs_placeholders = result.deleted_count < len(requests)
    kept = {id(each) for each in last.values() if needs_placeholders or not is_cancellation(each)}
    return [each for each in items if "slot" not in each or id(each) in kept]


def remove_placeholders(
    outbox: AnyCollection, inserted: Sequence[Document], session: AnySession
) -> Steps[None]:
    """Delete the placeholders among the documents that the transaction has just inserted."""
    if ids := [each["_id"] for each in inserted if is_cancellation(each)]:
        yield partial(outbox.delete_many, {"_id": {"$in": ids}}, **in_session(session))
