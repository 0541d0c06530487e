"""Ends handlers' transactions that a dead process or a stalled handler has left open.

Such a transaction holds its locks until the server aborts it after a minute. An operation that is
blocked looks for them and kills them. The server does not say who holds a lock, so those of the
same app are suspected first. A handler that was merely slow replays its transaction, and tags it
with a longer allowance. What this process is running itself is spared while it can still commit.

`$currentOp` reports only a transaction's total idle time, which a busy handler accumulates too. The
time of its latest statement comes from `$listLocalSessions`.

A handler's transaction is recognised by a tag. For an idle transaction, `$currentOp` shows nothing
that a client can choose except the read concern. The tag is therefore sent as `afterClusterTime`.
Being a time in 1970, it delays no read.
"""

import math
import zlib
from contextlib import suppress
from dataclasses import dataclass
from typing import Protocol
from weakref import ref

from bson import Timestamp
from pymongo.errors import OperationFailure, PyMongoError

from saferetry._base import clock
from saferetry._base.error_codes import classify
from saferetry._base.forks import reset_after_fork
from saferetry._base.steps import Steps
from saferetry._client.driver.admin import admin_command
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.timeouts import independent_timeout
from saferetry._client.driver.topology import mongos_addresses
from saferetry._client.driver.types import Address, AnyClient, Document
from saferetry._client.retry.client_state import state_of

MAX_ALLOWANCE = 63  # seconds; the server aborts a transaction after 60 by default
_APP_HASHES = 2**18
_FIRST_TIME = 2**24

# All tags are in this half-open range.
LOWEST_TAG = Timestamp(_FIRST_TIME, 0)
END_OF_TAGS = Timestamp(2 * _FIRST_TIME, 0)

# The seconds that a transaction may go without a statement while an operation is blocked.
_MAX_IDLE = 3.0
_MAX_IDLE_DISCONNECTED = 1.0  # a live process closes connections too, but sends on another one
_MAX_IDLE_SAME_KEY = 10.0
MAX_IDLE_OTHER_APP = 10.0  # and the operation must have been blocked for as long

_REAP_INTERVAL = 1.0  # seconds between a client's searches, each of which scans all sessions
_REAP_TIMEOUT = 2.0  # seconds for the search and the kill on one server
_MAX_RESULTS = 10_000  # fit into one reply

_TAG = "all.transaction.parameters.readConcern.afterClusterTime"
_IDLE_MICROS = {"$ifNull": ["$all.transaction.timeInactiveMicros", 0]}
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
                "idle_seconds": {"$divide": [_IDLE_MICROS, 1e6]},
            }
        },
        {"$limit": _MAX_RESULTS},
    ],
    "cursor": {"batchSize": _MAX_RESULTS + 1},
}


@dataclass(slots=True)
class TransactionTag:
    """Says whose a transaction is.

    Attributes:
        app: a hash of the app's name.
        call: a hash of the app, the handler and the idempotency key.
        allowance: the seconds for which the handler expects to be idle between statements.
    """

    app: int
    call: int
    allowance: int = 0

    @classmethod
    def for_call(cls, app: str, digest: str) -> TransactionTag:
        """Return the tag for the idempotent call with this digest."""
        return cls(app=_hash_of(app), call=int(digest[:8], 16))

    @classmethod
    def decode(cls, timestamp: Timestamp) -> TransactionTag:
        """Read a tag from a transaction's `afterClusterTime`."""
        app, allowance = divmod(timestamp.time - _FIRST_TIME, MAX_ALLOWANCE + 1)
        return cls(app=app, call=timestamp.inc, allowance=allowance)

    def encode(self) -> Timestamp:
        """Return the value for `afterClusterTime`."""
        allowance = min(self.allowance, MAX_ALLOWANCE)
        return Timestamp(_FIRST_TIME + self.app * (MAX_ALLOWANCE + 1) + allowance, self.call)


def _hash_of(app: str) -> int:
    return zlib.crc32(app.encode()) % _APP_HASHES


class SessionOwner(Protocol):
    """Runs a handler's transactions on one session."""

    @property
    def has_given_up(self) -> bool:
        """Whether what the server has open is a transaction that will never be committed."""


# With their session ids. Unlike a weak dictionary, it can be copied while other threads change it.
_owners: dict[ref[SessionOwner], bytes] = {}

reset_after_fork(_owners.clear)  # a child cannot tell whether its parent is alive


def spare(owner: SessionOwner, session_id: bytes) -> None:
    """Keep all clients of this process from reaping a session, until `stop_sparing`."""
    _owners[ref(owner)] = session_id


def stop_sparing(owner: SessionOwner) -> None:
    """Undo `spare`, if it was called."""
    _owners.pop(ref(owner), None)


def _sessions_running_here() -> set[bytes]:
    return {
        session_id
        for reference, session_id in _owners.copy().items()
        if (owner := reference()) is not None and not owner.has_given_up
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
    client: AnyClient,
    blocked_seconds: float,
    own_tag: TransactionTag | None = None,
    *,
    only_app: str | None = None,
) -> Steps[bool]:
    """Kill the tagged transactions that are idle for too long, unless this process runs them.

    This covers the client's own database user, and so needs no privilege. On a sharded cluster it
    covers the mongos that the client knows. Errors are ignored, because the server aborts those
    transactions eventually.

    Args:
        client: the client whose operation is blocked.
        blocked_seconds: for how long it has been blocked.
        own_tag: the tag of the blocked transaction, if the operation is in one.
        only_app: the name of an app, if no other can hold the lock.

    Returns:
        Whether all servers were searched.
    """
    state = state_of(client)
    if clock.monotonic() - state.last_reap < _REAP_INTERVAL:
        return False
    state.last_reap = clock.monotonic()
    addresses = mongos_addresses(client) or (None,)
    searched = 0
    for address in addresses:
        with suppress(PyMongoError), independent_timeout(_REAP_TIMEOUT):
            spared = _sessions_running_here()  # some may end before the reply is read
            reply = yield from admin_command(client, _FIND_IDLE_TRANSACTIONS, address)
            listed = {
                (found["session"], found["txn_number"]): found
                for found in reply["cursor"]["firstBatch"]
            }
            # To mongos a killed transaction stays open, and another kill would only hit its replay.
            reaped = state.reaped.get(address, set()) & listed.keys()
            spared |= _sessions_running_here()
            limits = {
                key: _idle_limit(listed[key], blocked_seconds, own_tag)
                for key in listed.keys() - reaped
                if key[0] not in spared and _may_hold_lock(listed[key], only_app)
            }
            # The total idle time bounds the present pause, and is known without another command.
            suspects = {key for key in limits if listed[key]["idle_seconds"] > limits[key]}
            unused = yield from _seconds_unused(client, [key[0] for key in suspects], address)
            abandoned = {key for key in suspects if unused.get(key[0], math.inf) >= limits[key]}
            if abandoned:
                sessions = [{"id": session} for session, _ in abandoned]
                yield from admin_command(client, {"killSessions": sessions}, address)
            state.reaped[address] = reaped | abandoned
            searched += 1
    return searched == len(addresses)


def _may_hold_lock(transaction: Document, only_app: str | None) -> bool:
    return only_app is None or TransactionTag.decode(transaction["tag"]).app == _hash_of(only_app)


def _idle_limit(
    transaction: Document, blocked_seconds: float, own_tag: TransactionTag | None
) -> float:
    """Return the seconds without a statement after which a transaction counts as abandoned."""
    tag = TransactionTag.decode(transaction["tag"])
    if not transaction["is_connected"]:  # or a slow handler's pool has closed an idle connection
        limit = min(_MAX_IDLE_DISCONNECTED, blocked_seconds)
    elif own_tag is not None and tag.call == own_tag.call:
        limit = _MAX_IDLE_SAME_KEY
    elif own_tag is not None and tag.app == own_tag.app:
        limit = _MAX_IDLE
    elif blocked_seconds > MAX_IDLE_OTHER_APP:
        limit = MAX_IDLE_OTHER_APP
    else:
        return math.inf
    return max(limit, tag.allowance)


def _seconds_unused(
    client: AnyClient, sessions: list[bytes], address: Address | None
) -> Steps[dict[bytes, float]]:
    """Return how long ago each session's latest command began, as far as the server knows.

    It forgets that whenever it stores its sessions, every five minutes.
    """
    if not sessions:
        return {}
    pipeline = [
        {"$listLocalSessions": {}},
        {"$match": {"_id.id": {"$in": sessions}}},
        {"$project": {"unused_ms": {"$subtract": ["$$NOW", "$lastUse"]}}},
    ]
    command = {"aggregate": 1, "pipeline": pipeline, "cursor": {"batchSize": _MAX_RESULTS + 1}}
    try:
        reply = yield from admin_command(client, command, address)
    except OperationFailure as exc:
        if classify(exc, has_authenticated=True).may_pass:
            raise
        return {}  # a deployment that forbids the stage must still get rid of dead workers
    return {
        found["_id"]["id"]: max(0, found["unused_ms"]) / 1000
        for found in reply["cursor"]["firstBatch"]
    }
