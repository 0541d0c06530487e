"""The kinds of handler in both chaos runs, and the writes of the one with `buffer_writes`."""

from __future__ import annotations

import uuid
from pathlib import Path
from typing import Any

from saferetry._client.driver.binding import current_transaction

BUFFERED = "buffered"
MODES: dict[str, dict[str, Any]] = {
    "alone": {},
    "together": {"max_batch_size": 50},
    "batch": {"batch": True},
    BUFFERED: {"max_batch_size": 50, "buffer_writes": True},
}

HAS_BUFFERED = "has-buffered"  # a file that shows that writes of several messages were held

_READ_INTERVAL = 20  # messages of a partition
_WRITES_PER_MESSAGE = 2


def writes_without_reading(mode: str, message) -> bool:
    """Return whether to use `write_unread`. The other messages must read the held writes."""
    return mode == BUFFERED and message.offset() % _READ_INTERVAL != 0


def write_unread(database: Any, message, folder: Path) -> dict[str, Any]:
    """Count a message and store its effect with writes that can be held, and return the effect.

    Reading the count would send them, so the server compares it with the offset.
    """
    partition, offset = message.partition(), message.offset()
    is_misplaced = {"$toInt": {"$ne": [{"$sum": "$count"}, offset]}}
    counts = {"count": {"$sum": ["$count", 1]}, "misplaced": {"$sum": ["$misplaced", is_misplaced]}}
    database.counters.update_one({"_id": partition}, [{"$set": counts}], upsert=True)
    effect = {"_id": uuid.uuid4().hex, "partition": partition, "offset": offset}
    database.effects.insert_one(effect)
    if getattr(current_transaction.get(), "unconfirmed", 0) > 2 * _WRITES_PER_MESSAGE:
        (folder / HAS_BUFFERED).touch()
    return effect
