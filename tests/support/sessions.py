"""The application's own sessions and transactions, for the sync and the async API alike."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

from tests.support.driving import done


@asynccontextmanager
async def entered(context: Any) -> AsyncIterator[Any]:
    """Enter a sync or async context manager."""
    context = await done(context)
    if hasattr(context, "__aenter__"):
        async with context as value:
            yield value
    else:
        with context as value:
            yield value


@asynccontextmanager
async def own_transaction(client: Any, **options: Any) -> AsyncIterator[Any]:
    """Yield a session in a transaction, which commits unless the block raises."""
    async with (
        entered(client.start_session()) as session,
        entered(session.start_transaction(**options)),
    ):
        yield session


def find_transactions(server: Any, **query: Any) -> list[dict[str, Any]]:
    """Return what `$currentOp` reports of a mongod's open transactions that match a filter."""
    pipeline = [
        {"$currentOp": {"allUsers": True, "idleSessions": True}},
        {"$match": {"transaction.parameters.autocommit": False, **query}},
    ]
    return list(server.admin.aggregate(pipeline))


def open_transactions(server: Any, app_name: str) -> list[Any]:
    """Return the sessions in which a mongod has a transaction of this application open."""
    return [operation["lsid"] for operation in find_transactions(server, appName=app_name)]


def abort_transactions(server: Any, **query: Any) -> None:
    """Abort every transaction that is open on a mongod, or those that match a filter."""
    if sessions := [operation["lsid"] for operation in find_transactions(server, **query)]:
        server.admin.command("killAllSessionsByPattern", [{"lsid": each} for each in sessions])
