"""What PyMongo sends past saferetry's hooks, and the refusal of whatever else might pass them.

These are the paths of PyMongo 4.17 to 4.21 that avoid `_retry_internal` or the bound session:

| Path                                | In a handler                         | Elsewhere           |
|-------------------------------------|--------------------------------------|---------------------|
| `killCursors` from `close`:         | Of the handler's own cursor, left to | As in PyMongo       |
| `_kill_cursors`                     | the background thread                |                     |
| `killCursors` in the background     | Sent, without a session              | As in PyMongo       |
| `endSessions`: `_end_sessions`      | Sent, without a session              | As in PyMongo       |
| Bulk writes with `w=0`:             | Acknowledged, and so statements; see | As in PyMongo: sent |
| `_Bulk.execute`,                    | `binding`                            | once                |
| `_ClientBulk.execute`               |                                      |                     |
| `getMore` and `distinct` of a       | Sent with that cursor's session; it  | As in PyMongo       |
| cursor from before the call         | only reads                           |                     |
| The end of a transaction from       | Sent with its own session            | As in PyMongo       |
| before the call                     |                                      |                     |
| Monitors: `_check_once`, `_ping`;   | Sent; they have no client and no     | As in PyMongo       |
| handshakes and authentication       | session, and are not seen here       |                     |
| Encryption's lookups of keys and    | Outside the transaction, like all    | Ordinary reads      |
| schemas                             | that runs during a statement         |                     |

All other operations pass both hooks. That includes `create`, `drop`, `rename`, the index commands,
change streams and GridFS.

A later PyMongo may keep a hook's name but no longer call it. So the hooks check each other, before
anything is sent:

| If the driver goes round           | It shows as                           | Checked in          |
|------------------------------------|---------------------------------------|---------------------|
| `_get_bound_session`               | an implicit session in a handler      | `_start_session`    |
| `_retry_internal`, in a handler    | a command that is not a statement's   | `StatementSender`   |
| `_retry_internal`, elsewhere       | a retryable write without an observer | `_apply_to`         |
| `_start_session`                   | a session that cannot be observed     | `check_session`     |
| `_apply_to`                        | a session that has seen no command    | `check_command`     |
| both the session and the dispatch  | a handler's command without either    | `check_command`     |
| `_write_concern_for`               | an unacknowledged write in a handler  | `_conn_for_writes`  |
"""

from typing import Any

import pymongo

from saferetry._client.driver.binding import (
    StatementExecutor,
    current_transaction,
    transaction_for,
    transaction_of,
)
from saferetry._client.driver.operation import TRANSACTION_ENDS
from saferetry._client.driver.types import AnyClient, Command
from saferetry.errors import DriverMismatchError

# These only continue or end what has begun outside the handler.
_SENT_BESIDE_A_HANDLER = frozenset({"getMore", "killCursors", "endSessions", *TRANSACTION_ENDS})


def refuse(what: str, transaction: StatementExecutor | None) -> DriverMismatchError:
    """Return the error for what has gone round a hook, and rule out the transaction's commit."""
    error = DriverMismatchError(
        f"PyMongo {pymongo.version} was about to send {what}. saferetry has refused it, because a "
        "write could be lost or repeated: install a PyMongo version that this saferetry supports "
        "(see `pip check`), and remove whatever patches PyMongo's internals"
    )
    if transaction is not None:
        transaction.rule_out_commit(error)
    return error


def refuse_in_handler(client: AnyClient, what: str) -> None:
    """Refuse something that would run beside the transaction that this client has to join here.

    Raises:
        DriverMismatchError: there is such a transaction.
    """
    if (transaction := transaction_for(client)) is not None:
        raise refuse(f"{what} outside the handler's transaction", transaction)


def check_session(client: Any, session: Any) -> None:
    """Check the session of an operation that is about to be dispatched.

    Raises:
        DriverMismatchError: it cannot be observed, so its writes would seem never to be sent.
    """
    if session is None or hasattr(session, "has_seen_command"):
        return
    if session.client is client:
        raise refuse(
            "an operation with a session that saferetry has not started", transaction_for(client)
        )


def check_unobserved_write(client: Any, command: Command) -> None:
    """Check a retryable write whose session has no observer.

    Raises:
        DriverMismatchError: the client would have given it one.
    """
    if client._observes_writes():
        raise refuse(f"{next(iter(command))!r} past the retry policy", transaction_for(client))


def check_command(client: AnyClient, command: Command, session: Any) -> None:
    """Check a command that is ready to be encoded.

    Raises:
        DriverMismatchError: it has gone round a hook.
    """
    if not getattr(session, "has_seen_command", True):
        what = f"{next(iter(command))!r} without showing it to its session"
        raise refuse(what, transaction_of(session) or transaction_for(client))
    transaction = current_transaction.get()
    if transaction is None:  # as during every statement
        return
    if session is not None and (session._implicit or getattr(session, "observer", None)):
        return  # checked when it was started, or by its observer
    name = next(iter(command))
    if name not in _SENT_BESIDE_A_HANDLER and transaction.session.client is client:
        refuse_in_handler(client, repr(name))
