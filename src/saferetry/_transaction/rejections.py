"""The writes that the server has rejected, and whether those rejections can still be trusted.

A handler that catches a duplicate key error has learned that a document exists. That document may
not be majority-committed, so a failover can roll it back. A replay omits the rejected write and
would not notice.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from bson import ObjectId

from saferetry._driver.operation import Operation
from saferetry._driver.types import AnyClient, Document
from saferetry._error_codes import Code

_log = logging.getLogger("saferetry")
_WARN_AT = 20


@dataclass(frozen=True, slots=True)
class Rejection:
    """A write, or a member of a bulk write, that got a permanent error."""

    operation: Operation
    command: Document
    member: int | None
    code: int | None
    position: int  # that of the next logged statement
    scopes: frozenset[object]


class Rejections:
    """The rejections of one transaction."""

    def __init__(self, client: AnyClient) -> None:
        self._client = client
        self._trusted: list[Rejection] = []
        self._doubted: list[Rejection] = []
        self._election_id: ObjectId | None = None  # mongos has none
        self._count = 0

    def add(self, rejection: Rejection) -> None:
        """Note a rejection, and warn once if there are many."""
        self._check_for_election()
        self._trusted.append(rejection)
        self._count += 1
        if self._count == _WARN_AT:
            _log.warning(
                "the server has rejected %d writes of one call, and each rejection replays the "
                "call's transaction. Instead of catching duplicate keys, use an upsert: "
                'update_one(filter, {"$setOnInsert": document}, upsert=True)',
                self._count,
            )

    def on_labeled_error(self, reply: Document) -> None:
        """Note a transient error, which is all that mongos shows of a shard's failover."""
        is_suspect = self._election_id is None and reply.get("code") != Code.WRITE_CONFLICT
        if is_suspect and not self._doubted:
            self._doubt_all()

    def next_doubted(self) -> Rejection | None:
        """Return a rejection that may come from a former primary."""
        if self._trusted:
            self._check_for_election()
        return self._doubted[0] if self._doubted else None

    def confirm(self, rejection: Rejection) -> None:
        """Trust a rejection again, because the server has repeated it."""
        self._check_for_election()
        self._doubted = [other for other in self._doubted if other is not rejection]
        self._trusted.append(rejection)

    def discard(self, savepoint: object) -> list[Rejection]:
        """Remove and return the rejections within a savepoint."""
        removed = [each for each in self._trusted + self._doubted if savepoint in each.scopes]
        self._trusted = [each for each in self._trusted if savepoint not in each.scopes]
        self._doubted = [each for each in self._doubted if savepoint not in each.scopes]
        return removed

    def clear(self) -> None:
        """Forget all rejections."""
        self._trusted = []
        self._doubted = []

    def _check_for_election(self) -> None:
        for server in self._client.topology_description.server_descriptions().values():
            if server.election_id not in (None, self._election_id):
                self._election_id = server.election_id
                self._doubt_all()

    def _doubt_all(self) -> None:
        self._doubted += self._trusted
        self._trusted = []
