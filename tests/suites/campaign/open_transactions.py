"""Watches the transactions that workers leave open on the servers.

The servers let a transaction live for ten minutes, so that no case passes by waiting for its
expiry. Through mongos, however, the manual leaves two kinds to that expiry, because no client can
find them. Their locks would stall the campaign, so it takes the server's part and ends just those.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import suppress
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Any

import pymongo
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from tests.suites.campaign.deployments import Deployment
from tests.suites.campaign.jobs import Event, Variant, read_logs
from tests.support.sessions import abort_transactions, find_transactions

_LIFETIME = 600  # seconds
_EARLY_EXPIRY = 10.0  # seconds; by then a blocked client has ended what it can find
_GRACE_PERIOD = 5.0  # seconds for transactions to end after the workers have exited
_SEARCH_TIMEOUT = 2.0  # seconds, because a shard may be down


class Limit(StrEnum):
    """Why no client can end a transaction."""

    LOST_MONGOS = "its worker and its mongos have died"
    LATE_STATEMENT = "a cancelled statement has reached its shard after the kill"


class OpenTransactions:
    """The open transactions of a deployment, whose workers log to `folder`.

    Attributes:
        killed_workers: The `appName` of each process that was killed in this batch.
        expired: How many transactions were ended in place of the server, by their `Limit`.
    """

    def __init__(self, deployment: Deployment, folder: Path, *, is_sharded: bool) -> None:
        self.killed_workers: set[str] = set()
        self.expired: Counter[str] = Counter()
        self._deployment = deployment
        self._folder = folder
        self._is_sharded = is_sharded

    def prolong(self) -> None:
        """Raise the servers' limit on a transaction's lifetime, which a restart resets."""
        for server in self._deployment.data_servers:
            server.admin.command("setParameter", 1, transactionLifetimeLimitSeconds=_LIFETIME)

    def abort_all(self) -> None:
        """End every transaction."""
        for server in self._deployment.data_servers:
            abort_transactions(server)

    def expire(self) -> None:
        """End the old transactions that have a `Limit`, as far as the servers can be reached."""
        with suppress(PyMongoError), pymongo.timeout(_SEARCH_TIMEOUT):
            self._end_those_with_limit(min_seconds=_EARLY_EXPIRY)

    def find_abandoned(self, grace_period: float = _GRACE_PERIOD) -> list[str]:
        """End all that have a `Limit`, and describe the rest unless their worker was killed."""
        deadline = time.monotonic() + grace_period
        while self._describe_unkilled() and time.monotonic() < deadline:
            time.sleep(0.1)
        self._end_those_with_limit(min_seconds=0)
        return self._describe_unkilled()

    def describe_all(self) -> list[str]:
        """Describe every transaction, or the error that prevents it."""
        try:
            with pymongo.timeout(_SEARCH_TIMEOUT):
                return [_describe(operation) for _, operation in self._find()]
        except PyMongoError as exc:
            return [repr(exc)]

    def _end_those_with_limit(self, min_seconds: float) -> None:
        if not self._is_sharded:
            return
        for server, operation in self._find():
            seconds_open = operation["transaction"]["timeOpenMicros"] / 1e6
            if seconds_open >= min_seconds and (limit := self._limit_of(operation)):
                server.admin.command("killAllSessionsByPattern", [{"lsid": operation["lsid"]}])
                self.expired[limit] += 1

    def _describe_unkilled(self) -> list[str]:
        return [
            _describe(operation)
            for _, operation in self._find()
            if operation.get("appName") not in self.killed_workers
        ]

    def _find(self) -> Iterator[tuple[MongoClient, Mapping[str, Any]]]:
        for server in self._deployment.data_servers:
            for operation in find_transactions(server):
                yield server, operation

    def _limit_of(self, operation: Mapping[str, Any]) -> Limit | None:
        if operation.get("appName") in self.killed_workers and self._has_lost_mongos(operation):
            return Limit.LOST_MONGOS
        number = operation["transaction"]["parameters"]["txnNumber"]
        identity = [operation["lsid"]["id"].hex(), number]
        for event, _, *details in read_logs(self._folder, Variant.SAFERETRY):
            if event == Event.CANCELLED and details == identity:
                return Limit.LATE_STATEMENT
        return None

    def _has_lost_mongos(self, operation: Mapping[str, Any]) -> bool:
        port = int(operation["clientMetadata"]["mongos"]["host"].rpartition(":")[2])
        started = datetime.fromisoformat(operation["transaction"]["startWallClockTime"])
        return started.timestamp() < self._deployment.mongos_replaced_at.get(port, 0.0)


def _describe(operation: Mapping[str, Any]) -> str:
    return f"{operation.get('appName')} {operation['lsid']['id'].hex()} {operation['transaction']}"
