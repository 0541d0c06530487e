"""Inspects a client's in-flight operations with `$currentOp`."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

from pymongo import MongoClient

from saferetry._tools.lab.frames import HELLO_COMMANDS

Client = MongoClient[dict[str, Any]]


@dataclass(frozen=True, slots=True)
class Operation:
    """An operation that is in flight on the server.

    Attributes:
        command: The command name, e.g. "insert".
        namespace: "database.collection", or "database.$cmd" until the command has been parsed.
        is_executing: Whether the operation is running or held by a failpoint. Otherwise it is
            waiting for another operation to release its session, and has had no effect yet.
    """

    command: str
    namespace: str
    is_executing: bool


def running(client: Client, app_name: str) -> list[Operation]:
    """Return the in-flight operations of an application, excluding server monitoring.

    Args:
        client: A PyMongo client with a different `appName`.
        app_name: The `appName` of the clients to inspect.
    """
    pipeline: list[dict[str, Any]] = [
        {"$currentOp": {"allUsers": True}},
        {"$match": {"appName": app_name, "active": True}},
    ]
    operations = [_parse_operation(document) for document in client.admin.aggregate(pipeline)]
    return [operation for operation in operations if operation.command not in HELLO_COMMANDS]


def wait_until_idle(client: Client, app_name: str, timeout: float = 30.0) -> None:
    """Wait until two polls, 50 ms apart, find no in-flight operation for `app_name`.

    One poll is not enough, because a command may still be on its way to the server.

    Raises:
        TimeoutError: Operations were still in flight after `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    previous: list[Operation] | None = None
    while (current := running(client, app_name)) or previous != []:
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {timeout:g} s the server is still running {current}")
        previous = current
        time.sleep(0.05)


def _parse_operation(document: dict[str, Any]) -> Operation:
    command = document.get("command", {})
    # Observed on 4.4, 5.0 and 6.0: a write with a txnNumber reports `transaction` only once it has
    # checked out its session. A write without a txnNumber never waits for its session.
    is_executing = "transaction" in document or "txnNumber" not in command
    return Operation(next(iter(command), ""), document.get("ns", ""), is_executing)
