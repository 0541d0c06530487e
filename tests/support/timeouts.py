"""Keep a short socket timeout away from the healthy commands around a fault."""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from pymongo.asynchronous.pool import AsyncConnection
from pymongo.synchronous.pool import Connection

from tests.support import PATIENCE


@pytest.fixture
def patient_handshakes(monkeypatch: pytest.MonkeyPatch) -> None:
    """Exempt the handshake and login of a new connection from `socketTimeoutMS`.

    Each timeout closes a connection, so a warm-up alone does not keep them from timing out.
    """
    for connection_class in (Connection, AsyncConnection):

        def hello(connection: Any, original: Any = connection_class.hello) -> Any:
            connection.set_conn_timeout(PATIENCE)  # until the first command sets its own
            return original(connection)

        monkeypatch.setattr(connection_class, "hello", hello)


@pytest.fixture
def patient_aborts(monkeypatch: pytest.MonkeyPatch) -> None:
    """Let a handler wait for its abort on a busy server, instead of killing the session."""
    for name in ("_RESTART_TIMEOUT", "_RELEASE_TIMEOUT"):
        monkeypatch.setattr(f"saferetry._engine.transaction.cleanup.{name}", PATIENCE)


@contextmanager
def short_socket_timeout(command: str, *, times: float = math.inf) -> Iterator[None]:
    """Make sync clients wait only briefly for the replies to the next commands of this name."""
    original = Connection.apply_timeout

    def apply_timeout(connection: Connection, *args: Any, **kwargs: Any) -> float | None:
        nonlocal times
        timeout = original(connection, *args, **kwargs)
        # Cursors pass the command by keyword, and PyMongo 4.17 passes the client before it.
        cmd = kwargs["cmd"] if "cmd" in kwargs else args[-1]
        if times > 0 and command in (cmd or ()):
            times -= 1
            connection.set_conn_timeout(0.2)
        return timeout

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Connection, "apply_timeout", apply_timeout)
        yield
