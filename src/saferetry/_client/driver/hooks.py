"""The methods of PyMongo's clients that saferetry overrides.

A long server selection is split into slices, so that the wait can be reported while it lasts. A
hook in the driver's own loop would run under the topology's lock, where a log handler that writes
to MongoDB would deadlock.
"""

import os
import re
import time
from collections.abc import Callable
from contextlib import AbstractContextManager
from functools import partial
from typing import Any

from pymongo.errors import ServerSelectionTimeoutError
from pymongo.topology_description import TOPOLOGY_TYPE

from saferetry._base import clock
from saferetry._base.deadline import time_left
from saferetry._base.forks import recovering_from_fork
from saferetry._base.steps import Steps
from saferetry._client.driver.backend import backend_of
from saferetry._client.driver.binding import transaction_of
from saferetry._client.driver.bypass import check_command, check_session, refuse_in_handler
from saferetry._client.driver.changed_nothing import select_for_unacknowledged_bulk
from saferetry._client.driver.explicit_session import new_explicit_session
from saferetry._client.driver.operation import Operation
from saferetry._client.driver.session import new_session, reject_sessions_of, split_session_pool
from saferetry._client.driver.timeouts import remaining_timeout
from saferetry._client.driver.types import Command
from saferetry._client.driver.uwsgi import prepare_for_uwsgi
from saferetry._client.driver.waits import bound_waits, selection_wait

_SLICE = 1.0  # seconds
_PINNED_WAIT = 0.5  # seconds; one check of a mongos that an error has marked as unknown


class ClientHooks:
    """Mixin for PyMongo's clients that passes every operation to `_dispatch`."""

    _checked_process_id: int | None = None  # the process in which `_check_for_fork` last ran

    def _dispatch(self, operation: Operation) -> Any:
        """Run an operation; the async client returns an awaitable."""
        raise NotImplementedError

    def _call_deadline(self) -> AbstractContextManager[None]:
        """Return a context in which all operations share the time of one call."""
        raise NotImplementedError

    def _observes_writes(self) -> bool:
        """Return whether `_dispatch` gives each retryable write an observer."""
        raise NotImplementedError

    def _on_selection_timeout(self) -> None:
        """Take note that an operation has waited for a server in vain; it may go on waiting."""
        raise NotImplementedError

    def _init_background(self, *args: Any, **kwargs: Any) -> None:
        prepare_for_uwsgi()
        # After a fork, the driver replaces the topology once more if it has an SRV name.
        previous = vars(self).get("_topology")
        super()._init_background(*args, **kwargs)  # type: ignore[misc]  # mixin
        bound_waits(self)
        split_session_pool(self)
        if previous is not None:
            reject_sessions_of(previous._session_pool, self)

    def _check_for_fork(self: Any) -> None:
        """Replace a topology that another process has opened, as the driver's fork hook would.

        uWSGI does not run that hook. Its workers would have no monitors and would share sessions,
        so the server would take one worker's write for a resend of another's, and not apply it.
        """
        with recovering_from_fork():
            if self._checked_process_id == os.getpid():
                return  # another thread came first
            if self._opened and not self._closed and self._topology._pid != os.getpid():
                self._init_background()
            self._checked_process_id = os.getpid()

    def _get_topology(self: Any) -> Any:
        if self._checked_process_id != os.getpid():
            self._check_for_fork()
        return super()._get_topology()  # type: ignore[misc]  # mixin

    def _start_session(self: Any, implicit: bool, **options: Any) -> Any:  # noqa: FBT001
        # Reading `session_id` takes a session from the pool before any server is selected.
        if self._checked_process_id != os.getpid():
            self._check_for_fork()
        if implicit:
            refuse_in_handler(self, "an operation")
            return new_session(self, options, implicit=True)
        return new_explicit_session(self, options)

    def _select_server(
        self: Any, server_selector: Any, session: Any, *args: Any, **kwargs: Any
    ) -> Any:
        select = super()._select_server  # type: ignore[misc]  # mixin
        if getattr(session, "is_for_handler", False) and can_change_mongos(self, session):
            select = partial(select, server_selector, session, *args, **kwargs)
            return backend_of(self).run(select_pinned_mongos(select))
        if not is_reportable_wait(self, session):
            return select(server_selector, session, *args, **kwargs)
        select = partial(select, server_selector, session, *args, **kwargs)
        return backend_of(self).run(select_in_slices(self, session, select))

    def _retry_internal(
        self: Any, func: Any, session: Any, bulk: Any, operation: Any, **arguments: Any
    ) -> Any:
        check_session(self, session)
        arguments.update(func=func, session=session, bulk=bulk, operation=operation)
        driver_send = super()._retry_internal  # type: ignore[misc]  # mixin
        return self._dispatch(Operation(self, driver_send, arguments))

    def _send_cluster_time(self: Any, command: Command, session: Any) -> None:
        check_command(self, command, session)
        super()._send_cluster_time(command, session)  # type: ignore[misc]  # mixin

    def _conn_for_writes(self: Any, *args: Any, **kwargs: Any) -> Any:
        refuse_in_handler(self, "a write")
        select = partial(super()._conn_for_writes, *args, **kwargs)  # type: ignore[misc]  # mixin
        return backend_of(self).run(select_for_unacknowledged_bulk(select))

    def _close_cursor_now(
        self: Any, cursor_id: int, address: Any, session: Any = None, conn_mgr: Any = None
    ) -> Any:
        if transaction_of(session) is None:
            return super()._close_cursor_now(cursor_id, address, session, conn_mgr)  # type: ignore[misc]  # mixin

        # The handler's session may be in the middle of another thread's or task's statement.
        def close_in_background() -> Steps[None]:
            yield partial(self._close_cursor_soon, cursor_id, address)

        return backend_of(self).run(close_in_background())


def can_change_mongos(client: Any, session: Any) -> bool:
    """Return whether a handler's transaction is pinned to one of several mongos."""
    return (
        session._pinned_address is not None
        and len(client._topology.description.server_descriptions()) > 1
    )


def select_pinned_mongos(select: Callable[[], Any]) -> Steps[Any]:
    """Wait only briefly. The driver then unpins, and the transaction is replayed elsewhere."""
    with selection_wait(_PINNED_WAIT):
        return (yield select)


def is_reportable_wait(client: Any, session: Any) -> bool:
    """Return whether the selection is likely to wait, and the session's observer can be told."""
    if client._topology is not None:  # None until an SRV name is resolved
        description = client._topology.description
        kind = description.topology_type
        if kind == TOPOLOGY_TYPE.ReplicaSetWithPrimary or (
            kind not in (TOPOLOGY_TYPE.ReplicaSetNoPrimary, TOPOLOGY_TYPE.Unknown)
            and description.has_known_servers
        ):
            return False
    # The end of a slice would unpin a transaction from its mongos.
    return getattr(session, "observer", None) is not None and not session._pinned_address


def select_in_slices(client: Any, session: Any, select: Callable[[], Any]) -> Steps[Any]:
    """Wait as long as `select` would, and call the session's observer after each slice."""
    yield client._get_topology  # starts background tasks, which must not inherit a slice
    timeout = min(remaining_timeout() or client.options.server_selection_timeout, time_left())
    if timeout <= 2 * _SLICE:
        try:
            return (yield select)
        except ServerSelectionTimeoutError:
            client._on_selection_timeout()
            raise
    started = clock.monotonic()
    while True:
        remaining = max(0.0, started + timeout - clock.monotonic())
        is_last = remaining <= 2 * _SLICE
        slice_began = time.monotonic()  # the driver's clock
        try:
            with selection_wait(remaining if is_last else _SLICE):
                return (yield select)
        except ServerSelectionTimeoutError as exc:
            client._on_selection_timeout()
            if is_last:
                exc.args = (re.sub(r"Timeout: \S+s,", f"Timeout: {timeout}s,", str(exc)),)
                raise
            if time.monotonic() - slice_began < _SLICE / 2:
                raise  # the slice has not caused it, and selecting again would be a busy loop
            session.observer.on_no_server(exc, started)
