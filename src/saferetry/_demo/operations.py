"""What a server is doing for one client, by $currentOp."""

from __future__ import annotations

import time
from dataclasses import dataclass
from typing import Any

from pymongo import MongoClient

Client = MongoClient[dict[str, Any]]

_HANDSHAKES = frozenset({"hello", "isMaster", "ismaster"})


@dataclass(frozen=True, slots=True)
class Operation:
    """One operation that the server runs at present.

    Attributes:
        command: its name, e.g. "insert".
        namespace: "database.collection"; "database.$cmd" before the command was looked at.
        in_engine: whether it is at work, or held by a failpoint. If not it waits until another operation of its
            session is done, and has done nothing so far.
    """

    command: str
    namespace: str
    in_engine: bool


def running(client: Client, app_name: str) -> list[Operation]:
    """Return the operations of the clients with this appName, their server monitoring aside.

    Args:
        client: a plain client with another appName.
        app_name: of the clients looked at.
    """
    pipeline: list[dict[str, Any]] = [
        {"$currentOp": {"allUsers": True}},
        {"$match": {"appName": app_name, "active": True}},
    ]
    operations = [_operation(document) for document in client.admin.aggregate(pipeline)]
    return [operation for operation in operations if operation.command not in _HANDSHAKES]


def wait_until_idle(client: Client, app_name: str, timeout: float = 30.0) -> None:
    """Wait until the server runs nothing for the clients with this appName, in two looks 50 ms apart.

    One look is not enough: a command may still be on its way to the server.

    Raises:
        TimeoutError: there was something during all of `timeout` seconds.
    """
    deadline = time.monotonic() + timeout
    before: list[Operation] | None = None
    while (now := running(client, app_name)) or before != []:
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {timeout:g} s the server still runs {now}")
        before = now
        time.sleep(0.05)


def _operation(document: dict[str, Any]) -> Operation:
    command = document.get("command", {})
    # Measured on 4.4, 5.0 and 6.0: a write with a transaction number that has its session checked out shows `transaction`;
    # one that waits for the session does not. One without a number never waits for its session.
    in_engine = "transaction" in document or "txnNumber" not in command
    return Operation(next(iter(command), ""), document.get("ns", ""), in_engine)
