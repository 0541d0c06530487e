"""Checks the server behaviour that saferetry relies on, for `saferetry doctor --facts`.

The check chooses its own `txnNumber` values. A later write that reused one of them on the same
session would be acknowledged without being applied, so the check uses a dedicated client and never
runs in an application.
"""

import secrets
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain
from typing import Any

from bson.int64 import Int64
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.errors import OperationFailure
from pymongo.read_concern import ReadConcern
from pymongo.read_preferences import ReadPreference
from pymongo.server_description import ServerDescription
from pymongo.write_concern import WriteConcern

from saferetry._base.error_codes import Code
from saferetry._client.driver.session import mark_dirty
from saferetry._client.driver.timeouts import independent_timeout
from saferetry.client import MongoClient

_Document = dict[str, Any]

_CLEAN_UP_SECONDS = 10.0

_INCREMENT = {"q": {"_id": 1}, "u": {"$inc": {"n": 1}}}
# Fails with a duplicate key error if it is executed twice.
_INCREMENT_ONCE = {
    "q": {"_id": 1, "n": {"$exists": False}},
    "u": {"$inc": {"n": 1}},
    "upsert": True,
}
_NO_OP = {"q": {"_id": 2}, "u": {"$inc": {"n": 1}}}
# Fails to parse, unless the server treats it as the retry of an executed statement.
_INVALID = {"q": {}, "u": {"$saferetry": 1}}


@dataclass(frozen=True, slots=True)
class CheckResult:
    """One step of the check, with the actual and the expected server error codes."""

    name: str
    codes: list[int]
    expected: list[int]

    @property
    def passed(self) -> bool:
        """Whether the server behaved as saferetry expects."""
        return self.codes == self.expected

    def __str__(self) -> str:
        return f"{self.name} {self.codes}"


class _SameServer:
    """A server selector that keeps its first choice for as long as that server is suitable.

    All commands of a transaction must go through one mongos (transactions specification, "Mongos
    Pinning"), and the driver pins only the transactions that it starts itself.
    """

    def __init__(self) -> None:
        self._address: tuple[str, int | None] | None = None

    def __call__(self, servers: list[ServerDescription]) -> list[ServerDescription]:
        chosen = [server for server in servers if server.address == self._address] or servers[:1]
        if chosen:
            self._address = chosen[0].address
        return chosen


def check_facts(uri: str, database: str) -> list[CheckResult]:
    """Run the checks in two temporary collections of the database.

    Raises:
        PyMongoError: The connection failed, or a collection could not be dropped.
    """
    # Behind a load balancer, only a single connection keeps the commands on one mongos.
    with MongoClient[_Document](
        uri, server_selector=_SameServer(), minPoolSize=0, maxPoolSize=1
    ) as client:
        primary = client.get_database(database, read_preference=ReadPreference.PRIMARY)
        collection = primary[f"saferetry_facts_{secrets.token_hex(4)}"]
        other = collection["other"]
        # This is a new server session, because the client's session pool is still empty.
        with client.start_session(causal_consistency=False) as session:
            mark_dirty(session)
            try:
                return list(
                    chain(_run_checks(collection, session), _check_capabilities(collection, other))
                )
            finally:
                # Clean up under a separate timeout, because the caller's may have expired.
                with independent_timeout(_CLEAN_UP_SECONDS):
                    _kill_session(session)  # an open transaction would block the drop
                    collection.drop()
                    other.drop()


def _run_checks(collection: Collection[_Document], session: ClientSession) -> Iterator[CheckResult]:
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

    yield CheckResult("retryable write", update(1, _INCREMENT_ONCE), expected=[])
    yield CheckResult("deduplicated retry", update(1, _INCREMENT_ONCE), expected=[])

    # The server records only statements that had an effect, so a retry re-executes just the no-op.
    yield CheckResult("batch with a no-op", update(2, _NO_OP, _INCREMENT), expected=[])
    codes = update(2, _INVALID, _INVALID, ordered=False)
    yield CheckResult("retry re-executes only the no-op", codes, expected=[Code.FAILED_TO_PARSE])

    codes = update(3, _INCREMENT, autocommit=False, startTransaction=True)
    yield CheckResult("transaction", codes, expected=[])
    codes = update(4, _INCREMENT, autocommit=False, startTransaction=True)
    yield CheckResult("newer transaction on the same session", codes, expected=[])
    codes = update(3, _INCREMENT, autocommit=False)
    yield CheckResult("superseded transaction", codes, expected=[Code.TRANSACTION_TOO_OLD])

    _kill_session(session)
    codes = update(4, _INCREMENT, autocommit=False)
    yield CheckResult("after killSessions", codes, expected=[Code.NO_SUCH_TRANSACTION])

    # The higher txnNumber also aborts the transaction if killSessions was not permitted.
    yield CheckResult("final write", update(5, _INCREMENT), expected=[])


def _check_capabilities(
    collection: Collection[_Document], other: Collection[_Document]
) -> Iterator[CheckResult]:
    """Use, once each, the features that a server with MongoDB's protocol may still lack."""
    client = collection.database.client

    def read(level: str, session: ClientSession | None = None) -> None:
        reader = collection.with_options(read_concern=ReadConcern(level))
        reader.find_one({"_id": 1}, session=session)

    def write_to_both(session: ClientSession) -> None:
        collection.insert_one({}, session=session)
        other.insert_one({}, session=session)

    def commit_across_collections() -> None:
        with client.start_session() as session:
            session.with_transaction(write_to_both, write_concern=WriteConcern("majority"))

    def read_own_write() -> None:
        with client.start_session(causal_consistency=True) as session:
            collection.insert_one({}, session=session)
            if session.operation_time is None:  # the driver would silently read without it
                raise OperationFailure("the reply has no operationTime", Code.INVALID_OPTIONS)
            read("majority", session)

    def list_own_operations() -> None:
        # Without `localOps`, mongos asks the shards, which needs the privilege `inprog`.
        client.admin.aggregate([{"$currentOp": {"localOps": True}}, {"$limit": 1}]).close()

    checks: dict[str, Callable[[], object]] = {
        # This also creates the second collection, which a transaction may be unable to do.
        "TTL index": lambda: other.create_index("expires", expireAfterSeconds=0),
        "transaction across collections": commit_across_collections,
        "causal consistency": read_own_write,
        "linearizable read": lambda: read("linearizable"),
        "snapshot read": lambda: read("snapshot"),
        "update pipeline": lambda: collection.find_one_and_update({}, [{"$set": {"at": "$$NOW"}}]),
        "$currentOp": list_own_operations,
    }
    for name, check in checks.items():
        codes: list[int] = []
        try:
            check()
        except OperationFailure as exc:
            if exc.timeout or exc.code is None:
                raise
            codes.append(int(exc.code))
        yield CheckResult(name, codes, expected=[])


def _kill_session(session: ClientSession) -> None:
    with suppress(OperationFailure):  # reported by the check "after killSessions"
        session.client.admin.command("killSessions", [session.session_id])
