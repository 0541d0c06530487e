"""Ends an uncommitted transaction on the server, so that its locks are released at once."""

from __future__ import annotations

from contextlib import suppress
from functools import partial
from itertools import count

from pymongo.errors import PyMongoError

from saferetry._driver.session import mark_dirty, restart_transaction
from saferetry._driver.timeouts import independent_timeout, remaining_timeout
from saferetry._driver.types import AnySession
from saferetry._error_codes import is_transient
from saferetry._steps import Sleep, Steps, backoff

_CLEANUP_TIMEOUT = 5.0  # seconds


def kill_session(session: AnySession) -> Steps[None]:
    """Abort the session's transaction. Unlike `abortTransaction`, this stops a running command."""
    yield partial(session.client.admin.command, "killSessions", [session.session_id])


def release_session(session: AnySession, *, was_used: bool, may_be_reaped: bool) -> Steps[None]:
    """Abort the session's transaction and end the session, deferring any cancellation or signal.

    Args:
        session: the transaction's session.
        was_used: whether a statement may have reached the server.
        may_be_reaped: whether another client may be about to kill the session.
    """
    interruption: BaseException | None = None
    # Driver errors are ignored: the client may have been closed.
    with independent_timeout(_CLEANUP_TIMEOUT, at_least=0.5), suppress(PyMongoError):
        for failures in count():
            try:
                if failures or may_be_reaped:
                    mark_dirty(session)
                    yield Sleep(backoff(failures, maximum=0.1))
                if was_used and (remaining_timeout() or 0) > 0:
                    yield from kill_session(session)
                    restart_transaction(session)  # leaves the driver nothing to abort
                break
            except GeneratorExit:
                raise
            except PyMongoError as exc:
                if not is_transient(exc):
                    break  # without `killSessions`, the driver's abort in `end_session` remains
            except BaseException as exc:  # noqa: BLE001 - raised below
                interruption = exc
        yield session.end_session
    if interruption:
        raise interruption
