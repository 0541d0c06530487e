"""Keeps the server sessions of handlers apart from those of all other operations.

Another process can reap a transaction that has already ended, above all one that a mongos still
lists. That interrupts the session's next user. A handler replays its transaction, but a plain write
would fail.
"""

from __future__ import annotations

from functools import cache
from typing import Any


@cache
def _split_pool(base: Any) -> type:
    class SessionPool(base):  # type: ignore[misc]  # the base class varies
        for_handlers: Any

        def return_server_session(self, server_session: object) -> None:
            pool = self.for_handlers if hasattr(server_session, "is_for_handlers") else self
            base.return_server_session(pool, server_session)

        def reset(self) -> None:
            super().reset()
            self.for_handlers.reset()

        def pop_all(self) -> list[object]:
            return [*super().pop_all(), *self.for_handlers.pop_all()]

    return SessionPool


def split_session_pool(client: Any) -> None:
    """Adapt a client that has just created its topology, which it does again after a fork."""
    pool = client._topology._session_pool
    pool.for_handlers = pool.__class__()
    pool.__class__ = _split_pool(pool.__class__)


def take_handler_session(client: Any, placeholder: Any, timeout_minutes: int | None) -> object:
    """Return the server session that replaces the placeholder of a handler's session."""
    server_session = client._topology._session_pool.for_handlers.get_server_session(timeout_minutes)
    server_session.is_for_handlers = True
    if placeholder.started_retryable_write:
        server_session.inc_transaction_id()
    return server_session
