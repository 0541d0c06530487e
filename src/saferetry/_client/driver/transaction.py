"""Control of the driver's transaction state beyond what `ClientSession` offers."""

from contextlib import suppress
from functools import partial
from typing import Any

from bson.int64 import Int64
from pymongo.client_session import TransactionOptions  # type: ignore[attr-defined]  # public
from pymongo.errors import PyMongoError
from pymongo.message import _CursorAddress
from pymongo.monitoring import ConnectionClosedReason
from pymongo.read_preferences import ReadPreference
from pymongo.write_concern import WriteConcern

from saferetry._base.steps import Steps
from saferetry._client.driver.hooks import ClientHooks
from saferetry._client.driver.types import Address, AnyClient, AnySession

# The server takes over a statement's `txnNumber` before it finds that this pipeline is invalid, and
# then aborts the new transaction by itself. Without a collection, it needs no privilege, and waits
# for no collection's lock. Neither a commit nor an abort may be the first command of a number.
_FAILING_STATEMENT = {"aggregate": 1, "pipeline": [{"$documents": 0}], "cursor": {}}
_ANY_DATABASE = "saferetry"  # it is not created; a transaction must not use `admin`


def restart_transaction(session: AnySession) -> Steps[None]:
    """Make the session's next statement start a new transaction with a higher `txnNumber`.

    As the transactions specification demands, this drops the mongos pin and the `recoveryToken`.
    """
    yield session._transaction.reset
    session._transaction.set_starting()
    session._start_retryable_write()


def announce_restart(session: AnySession) -> Steps[None]:
    """Make a replica set reject the statements that were sent before `restart_transaction`.

    The session cannot start a transaction afterwards without another restart. Errors are ignored.
    """
    client: Any = session.client
    command = {
        **_FAILING_STATEMENT,
        "lsid": session.session_id,
        "txnNumber": session._transaction_id,
        "startTransaction": True,
        "autocommit": False,
    }

    def send(_session: None, _server: object, conn: Any, _preference: object) -> Any:
        return conn.command(_ANY_DATABASE, command)

    with suppress(PyMongoError):
        yield partial(
            super(ClientHooks, client)._retry_internal,
            send,
            None,
            bulk=None,
            operation="aggregate",
            is_read=True,
            read_pref=ReadPreference.PRIMARY,
        )


def is_abortable(session: AnySession) -> bool:
    """Return whether `abortTransaction` would reach the server that has the open transaction."""
    transaction = session._transaction
    has_lost_its_mongos = transaction.sharded and transaction.pinned_address is None
    return transaction.active() and not transaction.starting() and not has_lost_its_mongos


def drop_pinned_connection(session: AnySession) -> Steps[None]:
    """Free the pool slot that a transaction occupies behind a load balancer."""
    manager = session._transaction.conn_mgr
    if manager is not None and manager.conn is not None:
        # Closed first, because another thread or task may still be reading from it.
        yield partial(manager.conn.close_conn, ConnectionClosedReason.ERROR)
        yield session._unpin


def close_cursor_soon(client: AnyClient, cursor_id: int, address: Address, namespace: str) -> None:
    """Add a cursor to those that the driver closes about once a second, without a session."""
    client._close_cursor_soon(Int64(cursor_id), _CursorAddress(address, namespace))


def commit_again(session: AnySession, write_concern: WriteConcern) -> Steps[bool]:
    """Repeat a successful commit in order to wait for another write concern.

    Returns:
        False if the driver retried the command, which replaces the write concern with majority.
    """
    transaction = session._transaction
    transaction.opts = TransactionOptions(None, write_concern, ReadPreference.PRIMARY)
    transaction.attempt = 0
    yield session.commit_transaction
    return transaction.attempt <= 1
