"""Transactions of records that were left open: by a process that is dead, or by a function that is slow.

They hold locks, and the server would end them after a minute. Whoever waits for such locks ends them.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial
from typing import Any

from bson import Timestamp
from bson.codec_options import CodecOptions
from pymongo.errors import PyMongoError

from saferetry import events
from saferetry._driver import own_time
from saferetry._joining import outside
from saferetry._steps import Steps

# Seconds that a transaction may hold its locks between two statements while others wait, or another call of its record.
_IDLE, _IDLE_RIVAL = 3.0, 10.0
_PAUSE = 1.0  # seconds between two looks of a client: each goes through all sessions
_ANSWER = 2.0  # seconds for both commands: what is held up has no more time than that


def mark_of(digest: str) -> Timestamp:
    """Return what marks the transactions of a record: a time that has passed on every server, as their `afterClusterTime`."""
    return Timestamp(1, int(digest[:8], 16))


def looks_left(since: float, connection: Any) -> bool:
    """Tell whether others may be about to end a transaction whose latest statement was sent then, by this connection."""
    return time.monotonic() - since > _IDLE / 2 or (connection is not None and connection.closed)


def end_left(client: Any, mark: Timestamp | None = None) -> Steps[None]:
    """End records' transactions whose process is dead, or that have done nothing for a while; `mark`: of a record that waits.

    A handler that was only slow has its transaction made again. It takes no right to see and end one's own.
    """
    if time.monotonic() - client._looked < _PAUSE:
        return  # another call has just looked
    client._looked = time.monotonic()
    whose, idle = (
        "all.transaction.parameters.readConcern.afterClusterTime",
        "all.transaction.timeInactiveMicros",
    )
    is_left = [
        {"is_open": False},
        {whose: {"$ne": mark}, idle: {"$gt": _IDLE * 1e6}},
        {idle: {"$gt": _IDLE_RIVAL * 1e6}},
    ]
    look = [
        {"$currentOp": {"allUsers": False, "idleSessions": True, "idleConnections": True}},
        {
            "$group": {
                "_id": "$connectionId",
                "is_open": {"$max": {"$eq": ["$type", "op"]}},
                "all": {"$push": "$$ROOT"},
            }
        },
        {"$unwind": "$all"},
        {
            "$match": {
                "all.type": "idleSession",
                whose: {"$gte": Timestamp(1, 0), "$lt": Timestamp(2, 0)},
                "$or": is_left,
            }
        },
    ]
    admin = client.get_database(
        "admin", codec_options=CodecOptions()
    )  # for any client the ids come back as they are sent
    with (
        suppress(PyMongoError),
        outside(),
        own_time(_ANSWER),
        events.quietly(),
    ):  # else the server ends them after a minute
        found = yield (yield partial(admin.aggregate, look)).to_list
        if found:
            yield partial(
                admin.command, "killSessions", [{"id": each["all"]["lsid"]["id"]} for each in found]
            )
