"""Messages that the application's own loop has applied, but has not committed to Kafka.

Such a loop leaves an idempotency record for each message, under its handler's name. The records
cannot be reduced to one offset: a loop need not work in order, and their keys sort as text.
"""

import datetime as dt
import logging
import math

from bson import DatetimeMS
from confluent_kafka import Message

from saferetry._base.steps import Steps
from saferetry._handlers.idempotency.handler import Handler
from saferetry._handlers.idempotency.store import CREATED_FIELD
from saferetry._handlers.identity.fingerprint import TIMESTAMP_FIELD
from saferetry._worker.consumer.offsets.store import Document, OffsetStore
from saferetry._worker.kafka.messages import offset_of, origin_of

_CLOCK_SKEW = 60_000  # milliseconds by which a producer's clock may be ahead of MongoDB's
_FIELDS = ("function", "function_v2", TIMESTAMP_FIELD, CREATED_FIELD)

_log = logging.getLogger("saferetry")


class Takeover:
    """Finds the recorded messages of one assignment of a partition. Not thread-safe.

    Args:
        store: The partition's offset.
        handler: The topic's handler.
    """

    def __init__(self, store: OffsetStore, handler: Handler) -> None:
        self._store = store
        self._handler, self._function = handler.naming.resolve(None)
        self._has_begun = False
        self._first_watermark: int | None = None
        self._end: float = math.inf  # no earlier owner has seen this offset
        self._looked_up_below = 0
        self._recorded: set[int] = set()  # offsets, of the latest look-up
        self._has_logged = False

    def is_over_at(self, message: Message) -> bool:
        """Return whether neither this message nor any later one is to be skipped."""
        # A record names no topic ID, and a producer may give new messages the old timestamps.
        if self._store.was_recreated and not self._store.follows_loop:
            return True
        # An operator who sets the offset wants all messages from there to be applied.
        return self._store.was_sought or offset_of(message) >= self._end

    def has_looked_up(self, message: Message) -> bool:
        """Return whether it is known if a message has a record."""
        return offset_of(message) < self._looked_up_below

    def look_up(self, messages: list[Message], high_watermark: int | None) -> Steps[None]:
        """Read the records of the next messages, unless the partition has none at all."""
        if not self._has_begun:
            if not (yield from self._has_records()):
                self._end = 0
                return
            self._has_begun, self._first_watermark = True, high_watermark
        elif high_watermark is not None and high_watermark != self._first_watermark:
            # The first may date from an earlier assignment, since librdkafka caches it.
            self._end = min(self._end, high_watermark)

        by_key = {origin_of(message): message for message in messages}
        cursor = self._store.records.find(
            {"_id": {"$in": list(map(self._record_id, by_key))}},
            _FIELDS,
            batch_size=len(by_key) + 1,  # so that the first reply closes the cursor
        )
        records = filter(self._is_of_handler, (yield cursor.to_list))
        pairs = ((record, by_key[record["_id"]["key"]]) for record in records)
        self._recorded = {offset_of(each) for record, each in pairs if _is_of(record, each)}
        self._looked_up_below = offset_of(messages[-1]) + 1

    def is_new(self, message: Message) -> bool:
        """Return whether a message has been looked up, and has no record."""
        return self.has_looked_up(message) and offset_of(message) not in self._recorded

    def skip(self, message: Message) -> int | None:
        """Return the offset after the run of recorded messages that this one begins, if any."""
        first = after = offset_of(message)
        while after in self._recorded:
            after += 1
        if after == first:
            return None
        if not self._has_logged:
            self._has_logged = True
            _log.warning(
                "%s: skipping the messages that your own loop has already applied with %s, the "
                "first at offset %s",
                self._store,
                self._handler,
                first,
            )
        return after

    def _has_records(self) -> Steps[bool]:
        # "0" is the character after "/", so this is the range of the keys "topic/partition/...".
        first, end = self._record_id(f"{self._store}/"), self._record_id(f"{self._store}0")
        query = {"_id": {"$gt": first, "$lt": end}}
        return (yield lambda: self._store.records.find_one(query, ["_id"])) is not None

    def _is_of_handler(self, record: Document) -> bool:
        """Return whether a record is of this handler, and not of another program's namesake."""
        # A loop has had this group until now, and its function may have moved.
        if self._store.starts_at_foreign_commit:
            return True
        return self._function.other_function_in(record) is None

    def _record_id(self, key: str) -> dict[str, str]:
        return {"app": self._store.app, "handler": self._handler, "key": key}


def _is_of(record: Document, message: Message) -> bool:
    """Return whether a record is of this message, and not of one in a topic that was recreated."""
    timestamp = message.timestamp()[1]
    if TIMESTAMP_FIELD in record:
        return bool(record[TIMESTAMP_FIELD] == timestamp)
    # An old release has written it, or the loop's messages had no timestamp in milliseconds.
    created = record.get(CREATED_FIELD)
    if not isinstance(created, dt.datetime):  # inserted by hand
        return True
    return timestamp <= int(DatetimeMS(created)) + _CLOCK_SKEW
