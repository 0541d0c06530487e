"""The doctor's explanation of what holds up an app's outbox."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

from bson import Timestamp
from pymongo.collection import Collection

from saferetry._driver.types import Document
from saferetry._outbox.store import IS_MESSAGE, IS_PARKED, IS_WAITING_CALL

_MAX_AGE = 60  # seconds
_HAS_ERROR = {"error": {"$exists": True}}


def remedies(outbox: Collection[dict[str, Any]], app: str) -> Iterator[str]:
    """Yield a remedy for each cause, so that none hides another."""

    def find_one(query: Document) -> Document | None:
        return outbox.find_one({"app": app, **query}, ["call", "error"])

    is_old = {"ts": {"$lt": Timestamp(int(time.time()) - _MAX_AGE, 0)}}
    heads = outbox.find({"app": app, **IS_MESSAGE, **_HAS_ERROR}, ["topic", "error"])
    blocked = {message["topic"]: message["error"] for message in heads}
    for topic, error in blocked.items():
        yield f"fix the cause of {error} for {topic}"
    if find_one({"topic": {"$gt": "", "$nin": list(blocked)}, **is_old}):
        yield "no relay is keeping up: check that app.run(kafka) runs and is ready"
    if failing := find_one({**IS_WAITING_CALL, **is_old, **_HAS_ERROR}):
        yield f"fix the cause of {failing['error']} for {failing['call']}"
    if find_one({**IS_WAITING_CALL, **is_old, "error": None}):
        yield "check that app.run() runs with these functions and enough workers"
    if parked := find_one(IS_PARKED):
        error = parked.get("error", "the crash")
        yield f"fix the cause of {error} for {parked['call']}, then call app.retry_parked()"
