"""The clients that are compared, and the count of their load."""

from __future__ import annotations

import logging
from collections import Counter
from typing import Any

import pymongo
from pymongo import monitoring

import saferetry

PLAIN, IMPORT_ONLY, DECORATED = VARIANTS = ("PyMongo", "import only", "@app.once")


def client_class_for(variant: str, *, has_threads: bool) -> Any:
    package = pymongo if variant == PLAIN else saferetry
    return package.MongoClient if has_threads else package.AsyncMongoClient


class Load(monitoring.CommandListener, monitoring.ConnectionPoolListener, logging.Handler):
    """Counts a client's commands and new connections, and saferetry's warnings."""

    def __init__(self) -> None:
        logging.Handler.__init__(self, logging.WARNING)
        self._seen: list[str] = []

    def take(self) -> Counter[str]:
        """Return the counts since the last call."""
        seen, self._seen = self._seen, []
        return Counter(seen)

    def started(self, event: monitoring.CommandStartedEvent) -> None:
        name = event.command_name
        if event.command.get("readConcern", {}).get("level") == "linearizable":
            name = "linearizable"
        if name != "ping":  # only the fault sends it
            self._seen += ["commands", "$currentOp" if name == "aggregate" else name]

    def connection_created(self, _event: object) -> None:
        self._seen.append("connections")

    def emit(self, _record: logging.LogRecord) -> None:
        self._seen.append("warnings")

    def _ignore(self, _event: object) -> None:
        pass

    succeeded = failed = pool_created = pool_ready = pool_cleared = pool_closed = _ignore
    connection_ready = connection_closed = connection_checked_in = _ignore
    connection_check_out_started = connection_check_out_failed = connection_checked_out = _ignore
