"""Since when a partition's next message has been in flight, stored so that a restart keeps it.

A handler that hangs ends its process, and the next one starts the same message with a new clock.
So a slow message is noted in its topic's document in `saferetry_progress`, beside the streak:

    {_id: {app, topic},
     in_flight: {<partition>: {at: [<topic ID>, <offset>, <number of seeks>], since: <date>,
                               limit: <max.poll.interval.ms, in seconds>}}}

The offset's own document cannot take the note, because the handler's transaction writes that.
Nothing removes a note: it is void once the stored offset has moved.
"""

import datetime as dt
from dataclasses import dataclass

from saferetry._base import clock
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyCollection
from saferetry._worker.consumer.offsets.store import Document, OffsetStore


@dataclass(frozen=True, slots=True)
class InFlight:
    """A message that a consumer has begun, and that none has got past.

    Attributes:
        seconds: The time since the first consumer began it.
        limit: The seconds after which that consumer counted a handler as hanging.
    """

    seconds: float
    limit: float


def note_in_flight(
    collection: AnyCollection, store: OffsetStore, offset: int, flight: InFlight
) -> Steps[None]:
    """Store that the message at an offset is slow, unless an earlier consumer has done so."""
    since = dt.datetime.fromtimestamp(clock.since_epoch() - flight.seconds, dt.UTC)
    topic = {"app": store.app, "topic": store.topic}
    partition = {**topic, "id": store.topic_id, "partition": store.partition}
    offset_document = yield lambda: collection.find_one({"_id": partition, "next": offset})
    if offset_document is None:
        return
    topic_document = yield lambda: collection.find_one({"_id": topic})
    if in_flight_at(offset_document, topic_document or {}) is None:
        note = {"at": _position_of(offset_document), "since": since, "limit": flight.limit}
        update = {"$set": {f"in_flight.{store.partition}": note}, "$setOnInsert": {"row": 0}}
        yield lambda: collection.update_one({"_id": topic}, update, upsert=True)


def in_flight_at(offset_document: Document, topic_document: Document) -> InFlight | None:
    """Return what has been noted about the message at a stored offset, if anything."""
    note = topic_document.get("in_flight", {}).get(str(offset_document["_id"]["partition"]))
    if note is None or note["at"] != _position_of(offset_document):
        return None
    since = note["since"].replace(tzinfo=dt.UTC).timestamp()
    return InFlight(max(0.0, clock.since_epoch() - since), note["limit"])


def _position_of(offset_document: Document) -> list[object]:
    """Return what tells this delivery from one of the same offset after a seek or in a new log."""
    seeks = len(offset_document.get("replays", ()))
    return [offset_document["_id"]["id"], offset_document["next"], seeks]
