"""Ends handlers' transactions that a dead process or a stalled handler has left open.

Such a transaction holds its locks until the server aborts it after a minute. An operation that is
blocked looks for them and kills them. A handler that was merely slow replays its transaction.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import partial

from bson import Timestamp
from bson.codec_options import CodecOptions
from pymongo.errors import PyMongoError

from saferetry import events
from saferetry._driver.binding import outside_transaction
from saferetry._driver.connection import Connection
from saferetry._driver.timeouts import independent_timeout
from saferetry._driver.types import AnyClient, Document
from saferetry._retry.client_state import state_of
from saferetry._steps import Steps

_MAX_IDLE = 3.0  # seconds between two statements of a transaction, while others are blocked
_MAX_IDLE_SAME_KEY = 10.0  # the same, if the blocked call has the same idempotency key
_REAP_INTERVAL = 1.0  # seconds between a client's searches, each of which scans all sessions
_REAP_TIMEOUT = 2.0  # seconds for the search and the kill together


def transaction_tag(digest: str) -> Timestamp:
    """Return the tag by which `$currentOp` identifies the transactions of an idempotent call.

    It is sent as `afterClusterTime`. Being a time in 1970, it never delays a read.
    """
    return Timestamp(1, int(digest[:8], 16))


def may_be_reaped(last_sent: float, connection: Connection | None) -> bool:
    """Return whether another client may be about to kill a transaction.

    Args:
        last_sent: the monotonic time of its latest statement.
        connection: the connection of that statement.
    """
    is_disconnected = connection is not None and connection.is_closed
    return is_disconnected or time.monotonic() - last_sent > _MAX_IDLE / 2


def reap_abandoned(client: AnyClient, own_tag: Timestamp | None = None) -> Steps[None]:
    """Kill the tagged transactions that have lost their connection or are idle for too long.

    This covers the client's own database user, and so needs no privilege. Errors are ignored,
    because the server aborts those transactions eventually.

    Args:
        client: the client whose operation is blocked.
        own_tag: the tag of the blocked transaction, if the operation is in one.
    """
    state = state_of(client)
    if time.monotonic() - state.last_reap < _REAP_INTERVAL:
        return
    state.last_reap = time.monotonic()
    # With the default codec, session ids survive the round trip whatever the client's UUID format.
    admin = client.get_database("admin", codec_options=CodecOptions())
    with (
        suppress(PyMongoError),
        outside_transaction(),
        independent_timeout(_REAP_TIMEOUT),
        events.suppressed(),
    ):
        cursor = yield partial(admin.aggregate, _abandoned_pipeline(own_tag))
        sessions = [{"id": found["all"]["lsid"]["id"]} for found in (yield cursor.to_list)]
        if sessions:
            yield partial(admin.command, "killSessions", sessions)


def _abandoned_pipeline(own_tag: Timestamp | None) -> list[Document]:
    tag = "all.transaction.parameters.readConcern.afterClusterTime"
    idle_micros = "all.transaction.timeInactiveMicros"
    by_connection = {
        "_id": "$connectionId",
        "is_open": {"$max": {"$eq": ["$type", "op"]}},
        "all": {"$push": "$$ROOT"},
    }
    is_abandoned = {
        "all.type": "idleSession",
        tag: {"$gte": Timestamp(1, 0), "$lt": Timestamp(2, 0)},
        "$or": [
            {"is_open": False},
            {tag: {"$ne": own_tag}, idle_micros: {"$gt": _MAX_IDLE * 1e6}},
            {idle_micros: {"$gt": _MAX_IDLE_SAME_KEY * 1e6}},
        ],
    }
    return [
        {"$currentOp": {"allUsers": False, "idleSessions": True, "idleConnections": True}},
        {"$group": by_connection},
        {"$unwind": "$all"},
        {"$match": is_abandoned},
    ]
