"""Checks the server behaviour that saferetry relies on, for `saferetry doctor --facts`.

The probe chooses its own transaction numbers. A later write that reused one of them on the same session would be acknowledged
without being stored, so the probe has a client of its own and never runs in an application.
"""

from __future__ import annotations

import secrets
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from bson.int64 import Int64
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.errors import OperationFailure
from pymongo.server_description import ServerDescription

from saferetry._driver import forget, own_time
from saferetry.client import MongoClient
from saferetry.records.troubles import NO_TRANSACTION

_Document = dict[str, Any]

_FAILED_TO_PARSE = 9
_TRANSACTION_TOO_OLD = 225
_CLEAN_UP_SECONDS = 10.0

_ADD = {"q": {"_id": 1}, "u": {"$inc": {"n": 1}}}
_ADD_ONCE = {
    "q": {"_id": 1, "n": {"$exists": False}},
    "u": {"$inc": {"n": 1}},
    "upsert": True,
}  # a duplicate key if rerun
_CHANGE_NOTHING = {"q": {"_id": 2}, "u": {"$inc": {"n": 1}}}
_INVALID = {
    "q": {},
    "u": {"$saferetry": 1},
}  # fails to parse, unless the server answers it as a retry


@dataclass(frozen=True, slots=True)
class Fact:
    """One step of the probe, with the error codes that the server returned and those that it should return."""

    name: str
    codes: list[int]
    expected: list[int]

    @property
    def holds(self) -> bool:
        """Whether the server behaved as saferetry expects."""
        return self.codes == self.expected

    def __str__(self) -> str:
        return f"{self.name} {self.codes}"


class _SameServer:
    """A server selector that keeps its first choice for as long as that server is suitable.

    All commands of a transaction must go through one mongos (transactions specification, "Mongos Pinning"), and the driver
    pins only the transactions that it starts itself.
    """

    def __init__(self) -> None:
        self._address: tuple[str, int | None] | None = None

    def __call__(self, servers: list[ServerDescription]) -> list[ServerDescription]:
        chosen = [server for server in servers if server.address == self._address] or servers[:1]
        if chosen:
            self._address = chosen[0].address
        return chosen


def probe(uri: str, database: str) -> list[Fact]:
    """Run the checks in a temporary collection of the database.

    Raises:
        PyMongoError: the connection failed, or the collection could not be dropped.
    """
    # Behind a load balancer, only a single connection keeps the commands on one mongos.
    with MongoClient[_Document](
        uri, server_selector=_SameServer(), minPoolSize=0, maxPoolSize=1
    ) as client:
        collection = client[database][f"saferetry_facts_{secrets.token_hex(4)}"]
        with client.start_session(
            causal_consistency=False
        ) as session:  # new, because this client's pool is still empty
            forget(session)
            try:
                return list(_check(collection, session))
            finally:
                with own_time(
                    _CLEAN_UP_SECONDS
                ):  # the caller's timeout may be what ended the checks
                    _kill(session)  # an open transaction would block the drop
                    collection.drop()


def _check(collection: Collection[_Document], session: ClientSession) -> Iterator[Fact]:
    def update(txn_number: int, *updates: Mapping[str, object], **options: bool) -> list[int]:
        """Send the updates, and return the codes of their errors."""
        command = {
            "update": collection.name,
            "updates": updates,
            "txnNumber": Int64(txn_number),
            **options,
        }
        reply: Mapping[str, Any]
        try:
            reply = collection.database.command(command, session=session)
        except OperationFailure as exc:
            if exc.timeout or exc.details is None:
                raise
            reply = exc.details
        return [
            error["code"] for error in (reply, *reply.get("writeErrors", ())) if "code" in error
        ]

    yield Fact("a write", update(1, _ADD_ONCE), [])
    yield Fact("the same write again", update(1, _ADD_ONCE), [])
    yield Fact("two writes", update(2, _CHANGE_NOTHING, _ADD), [])
    yield Fact(
        "which of them had an effect",
        update(2, _INVALID, _INVALID, ordered=False),
        [_FAILED_TO_PARSE],
    )
    yield Fact("a transaction", update(3, _ADD, autocommit=False, startTransaction=True), [])
    yield Fact(
        "a newer one on its session", update(4, _ADD, autocommit=False, startTransaction=True), []
    )
    yield Fact("the older one", update(3, _ADD, autocommit=False), [_TRANSACTION_TOO_OLD])
    _kill(session)
    yield Fact("after killSessions", update(4, _ADD, autocommit=False), [NO_TRANSACTION])
    yield Fact(
        "a last write", update(5, _ADD), []
    )  # also ends the transaction where killSessions is not allowed


def _kill(session: ClientSession) -> None:
    with suppress(OperationFailure):  # reported by the fact "after killSessions"
        session.client.admin.command("killSessions", [session.session_id])
