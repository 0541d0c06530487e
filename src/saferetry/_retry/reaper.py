"""Ends handlers' transactions that a dead process or a stalled handler has left open.

Such a transaction holds its locks until the server aborts it after a minute. An operation that is
blocked looks for them and kills them. The server does not say who holds a lock, so those of the
same app are suspected first. A handler that was merely slow replays its transaction, and tags it
with a longer allowance.
"""

from __future__ import annotations

import time
from contextlib import suppress

from pymongo.errors import PyMongoError

from saferetry._driver.admin import admin_command
from saferetry._driver.connection import Connection
from saferetry._driver.timeouts import independent_timeout
from saferetry._driver.topology import mongos_addresses
from saferetry._driver.types import AnyClient, Document
from saferetry._retry.client_state import state_of
from saferetry._retry.transaction_tag import END_OF_TAGS, LOWEST_TAG, TransactionTag
from saferetry._steps import Steps

# The seconds that a transaction may spend between statements while an operation is blocked.
_MAX_IDLE = 3.0
_MAX_IDLE_SAME_KEY = 10.0
MAX_IDLE_OTHER_APP = 10.0  # and the operation must have been blocked for as long

_REAP_INTERVAL = 1.0  # seconds between a client's searches, each of which scans all sessions
_REAP_TIMEOUT = 2.0  # seconds for the search and the kill on one server
_MAX_RESULTS = 10_000  # fit into one reply

_TAG = "all.transaction.parameters.readConcern.afterClusterTime"
# mongos also lists transactions that it has committed or aborted, but their clocks have stopped.
_CLOCK_TOLERANCE_MS = 100
_OPEN_UNTIL = [
    {"$toDate": "$all.transaction.startWallClockTime"},
    {"$divide": ["$all.transaction.timeOpenMicros", 1000]},
    _CLOCK_TOLERANCE_MS,
]
_FIND_IDLE_TRANSACTIONS = {
    "aggregate": 1,
    "pipeline": [
        # Without `localOps`, mongos asks the shards, which takes the `inprog` privilege.
        {
            "$currentOp": {
                "allUsers": False,
                "localOps": True,
                "idleSessions": True,
                "idleConnections": True,
            }
        },
        {
            "$group": {
                "_id": "$connectionId",
                "is_connected": {"$max": {"$eq": ["$type", "op"]}},
                "all": {"$push": "$$ROOT"},
            }
        },
        {"$unwind": "$all"},
        {"$match": {"all.type": "idleSession", _TAG: {"$gte": LOWEST_TAG, "$lt": END_OF_TAGS}}},
        {"$match": {"$expr": {"$gte": [{"$add": _OPEN_UNTIL}, "$$NOW"]}}},
        {
            "$project": {
                "is_connected": True,
                "session": "$all.lsid.id",
                "txn_number": "$all.transaction.parameters.txnNumber",
                "tag": f"${_TAG}",
                "idle_micros": "$all.transaction.timeInactiveMicros",
            }
        },
        {"$limit": _MAX_RESULTS},
    ],
    "cursor": {"batchSize": _MAX_RESULTS + 1},
}


def may_be_reaped(idle_seconds: float, connection: Connection | None) -> bool:
    """Return whether another client may be about to kill a transaction.

    Args:
        idle_seconds: the time that it has spent between statements, in total.
        connection: the connection of its latest statement.
    """
    is_disconnected = connection is not None and connection.is_closed
    return is_disconnected or idle_seconds > _MAX_IDLE / 2


def reap_abandoned(
    client: AnyClient, blocked_seconds: float, own_tag: TransactionTag | None = None
) -> Steps[bool]:
    """Kill the tagged transactions that have lost their connection or are idle for too long.

    This covers the client's own database user, and so needs no privilege. On a sharded cluster it
    covers the mongos that the client knows. Errors are ignored, because the server aborts those
    transactions eventually.

    Args:
        client: the client whose operation is blocked.
        blocked_seconds: for how long it has been blocked.
        own_tag: the tag of the blocked transaction, if the operation is in one.

    Returns:
        Whether all servers were searched.
    """
    state = state_of(client)
    if time.monotonic() - state.last_reap < _REAP_INTERVAL:
        return False
    state.last_reap = time.monotonic()
    addresses = mongos_addresses(client) or (None,)
    searched = 0
    for address in addresses:
        with suppress(PyMongoError), independent_timeout(_REAP_TIMEOUT):
            reply = yield from admin_command(client, _FIND_IDLE_TRANSACTIONS, address)
            listed = {
                (found["session"], found["txn_number"]): found
                for found in reply["cursor"]["firstBatch"]
            }
            # To mongos a killed transaction stays open, and another kill would only hit its replay.
            reaped = state.reaped.get(address, set()) & listed.keys()
            abandoned = {
                key
                for key in listed.keys() - reaped
                if _is_abandoned(listed[key], blocked_seconds, own_tag)
            }
            if abandoned:
                sessions = [{"id": session} for session, _ in abandoned]
                yield from admin_command(client, {"killSessions": sessions}, address)
            state.reaped[address] = reaped | abandoned
            searched += 1
    return searched == len(addresses)


def _is_abandoned(
    transaction: Document, blocked_seconds: float, own_tag: TransactionTag | None
) -> bool:
    if not transaction["is_connected"]:
        return True
    tag = TransactionTag.decode(transaction["tag"])
    if own_tag is not None and tag.call == own_tag.call:
        limit = _MAX_IDLE_SAME_KEY
    elif own_tag is not None and tag.app == own_tag.app:
        limit = _MAX_IDLE
    elif blocked_seconds > MAX_IDLE_OTHER_APP:
        limit = MAX_IDLE_OTHER_APP
    else:
        return False
    idle_seconds: float = transaction.get("idle_micros", 0) / 1e6
    return idle_seconds > max(limit, tag.allowance)
