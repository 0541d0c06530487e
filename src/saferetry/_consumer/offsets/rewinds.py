"""When a redriven message that fails again is waiting again.

A seek backwards asks for each message to take effect once more, as in a rebuild. A redrive from
before the seek therefore counts no longer, but one from after it does, and must not be repeated.
Counting seeks cannot tell the two apart: a redrive may commit long after it has read the count, and
earlier releases store none with a redrive.

So the seek itself proves the order. It first adds a new ID to `rewinds` in the records that are
redriven by then, and only afterwards stores that ID as `rewind`, together with the offset. Without
this proof, as after a seek of release 0.16, a message stays redriven.
"""

from __future__ import annotations

from collections.abc import Sequence

from bson import ObjectId

from saferetry._base.steps import Steps
from saferetry._consumer.offsets.letter_state import is_unsent, records_of, redriven_collection
from saferetry._consumer.offsets.store import Document, OffsetStore


def rewind(store: OffsetStore, offset: int) -> Steps[None]:
    """Move a stored offset backwards, at an operator's request."""
    rewind_id = ObjectId()
    records = redriven_collection(store.database.client, store.database.name)
    query = {**records_of(store.app, str(store)), "at": {"$ne": None}, "discarded": None}
    update = {"$addToSet": {"rewinds": rewind_id}}
    # The index that begins with `at` would lead through the records of all apps and partitions.
    yield lambda: records.update_many(query, update, hint="_id_")
    yield from store.overwrite(offset, rewind_id)


def rewind_before_failure(offset: int, offsets: Sequence[Document]) -> ObjectId | None:
    """Return the ID of a seek backwards, if the pending dead letter has failed since then."""
    for document in offsets:
        # A letter from before the seek is pending again if another seek has moved past it.
        if "rewind" in document and is_unsent(offset, [document]):
            return document["rewind"] if document["replays"][-1] <= offset else None
    return None
