"""Ends a session's uncommitted transactions on the server, so that their locks are released."""

from collections.abc import Callable
from contextlib import suppress
from itertools import count

from pymongo.errors import PyMongoError

from saferetry._base import backoff, clock
from saferetry._base.deadline import bounded_sleep, cleanup_time
from saferetry._base.error_codes import Code, classify, code_of
from saferetry._base.steps import Steps
from saferetry._client.driver.admin import admin_command, command_in_session
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.session import mark_dirty
from saferetry._client.driver.timeouts import (
    independent_timeout,
    remaining_timeout,
    share_of_timeout,
)
from saferetry._client.driver.topology import may_be_sharded, mongos_addresses
from saferetry._client.driver.transaction import (
    announce_restart,
    drop_pinned_connection,
    is_abortable,
    restart_transaction,
)
from saferetry._client.driver.types import Address, AnySession, Document
from saferetry._client.retry import reaper
from saferetry._client.retry.unreleased import kill_later, kill_sessions

_RESTART_TIMEOUT = 2.0  # seconds
_RELEASE_TIMEOUT = 5.0  # seconds
_ABORT = {"abortTransaction": 1, "writeConcern": {"w": 1}}  # an abort need not be durable


class SessionCleanup:
    """Tracks what a session may have left open on the server, and ends it.

    Args:
        session: the handler's session.
        can_commit: returns whether the attempt may still commit. Any thread may call it.
    """

    def __init__(self, session: AnySession, can_commit: Callable[[], bool]) -> None:
        self._session = session
        self._can_commit = can_commit
        self._opened_at: float | None = None  # when the current transaction sent its first command
        self._connection: Connection | None = None
        self._command_name = ""  # of the latest command
        self._is_awaiting_reply = False
        self._was_rejected = False  # the latest command, so that the server has aborted by itself
        self._busy_mongos: set[Address] = set()  # those that have not answered a command
        self._may_have_older_transaction = False
        self._may_start_late = False  # a replica set has not answered a transaction's first command

    @property
    def seconds_open(self) -> float:
        """The age of the current transaction on the server, which bounds its idle time."""
        return 0.0 if self._opened_at is None else clock.monotonic() - self._opened_at

    @property
    def has_given_up(self) -> bool:
        """Whether what the server has open is a transaction that will never be committed."""
        could_not_abort = self._opened_at is None and self._may_have_older_transaction
        return could_not_abort or not self._can_commit()

    @property
    def is_clean(self) -> bool:
        """Whether the session is known to have nothing open, and so to hold no locks."""
        return self._opened_at is None and not self._may_have_older_transaction

    @property
    def is_through_mongos(self) -> bool:
        """Whether the latest command was sent to a mongos."""
        return self._connection is not None and self._connection.is_mongos

    def on_command(self, name: str, connection: Connection, *, is_first: bool) -> None:
        """Note that a command is about to be sent, which may be the first of its transaction."""
        if is_first:
            self._may_start_late = connection.is_replica_set_member
        self._retire_if_reapable()
        if self._opened_at is None:
            reaper.spare(self, self._session.session_id["id"])
            self._opened_at = clock.monotonic()
        self._connection = connection
        self._command_name = name
        self._is_awaiting_reply = True
        self._was_rejected = False
        if connection.is_mongos and not self._session.client.options.load_balanced:
            self._busy_mongos.add(connection.address)

    def on_reply(self, reply: Document) -> None:
        """Note that the server has answered."""
        self._is_awaiting_reply = self._may_start_late = False
        if self._busy_mongos and self._connection is not None:
            self._busy_mongos.discard(self._connection.address)
        # A conflict aborts the transaction, but an abort that was rejected has not been executed.
        if reply.get("code") == Code.WRITE_CONFLICT and self._command_name != "abortTransaction":
            self.on_ended_everywhere()

    def on_unencodable(self) -> None:
        """Note that the latest command was not sent after all."""
        self._may_start_late = False

    def on_rejection(self) -> None:
        """Note that the server has rejected a statement for its content."""
        self._was_rejected = True

    def on_ended_everywhere(self) -> None:
        """Note that the server has committed or aborted the transaction on all its participants."""
        self._retire_if_reapable()
        self._opened_at = None
        if self._may_have_older_transaction and not may_be_sharded(self._session.client):
            self._may_have_older_transaction = False  # on a replica set it was superseded

    def restart(self, *, abort_first: bool) -> Steps[None]:
        """Make the next statement start a new transaction.

        Args:
            abort_first: try to end the current one now. Otherwise the new one supersedes it, but
                only on the servers that it reaches.
        """
        self._retire_if_reapable()
        if abort_first:
            with suppress(PyMongoError), independent_timeout(_RESTART_TIMEOUT, at_least=0.5):
                yield from self._end_on_server()
        if self._opened_at is not None:
            self._may_have_older_transaction = True
            self._opened_at = None
        yield from restart_transaction(self._session)

    def abort_if_intact(self) -> Steps[bool]:
        """Try to abort the transaction, and return whether all its participants still had it."""
        return self._opened_at is not None and (yield from self._try_to_abort())

    def disown(self) -> None:
        """Let this process reap whatever the session has left open."""
        reaper.stop_sparing(self)

    def release(self) -> Steps[None]:
        """End the transaction and the session, deferring any cancellation or signal.

        What cannot be ended now is killed at the client's next contact with a server.
        """
        self._retire_if_reapable()
        if self.is_clean and not self._session.in_transaction:
            self._leave_rest_for_later()
            yield self._session.end_session
            return
        interruption: BaseException | None = None
        # Driver errors are ignored: the client may have been closed.
        with (
            cleanup_time(),
            independent_timeout(_RELEASE_TIMEOUT, at_least=0.5),
            suppress(PyMongoError),
        ):
            for failures in count():
                try:
                    if failures:
                        yield bounded_sleep(backoff.RELEASE.after(failures))
                    if (remaining_timeout() or 0) > 0:
                        yield from self._end_on_server()
                        yield from restart_transaction(self._session)  # nothing is left to abort
                        yield from self._shut_out_late_start()
                    break
                except GeneratorExit:
                    raise
                except PyMongoError as exc:
                    if not classify(exc).may_pass:
                        break  # the driver's abort in `end_session` remains
                except BaseException as exc:  # noqa: BLE001 - raised below
                    interruption = exc
            self._leave_rest_for_later()
            yield self._session.end_session
        if interruption:
            raise interruption

    def _shut_out_late_start(self) -> Steps[None]:
        """Keep a first statement that is still on its way from opening its transaction.

        `killSessions` cannot stop what has not arrived, and nobody would release the locks.
        """
        if self._may_start_late:
            with share_of_timeout(0.2):
                yield from announce_restart(self._session)

    def _leave_rest_for_later(self) -> None:
        session = self._session
        if (self._busy_mongos or not self.is_clean) and not session.has_ended:
            mark_dirty(session)
            kill_later(session.client, session.session_id["id"])

    def _end_on_server(self) -> Steps[None]:
        if self._opened_at is not None:
            yield from self._try_to_abort()
        if not self.is_clean:
            yield from self._kill()
            self._opened_at = None
            self._may_have_older_transaction = False

    def _try_to_abort(self) -> Steps[bool]:
        # The abort would queue behind a running command, and a restarted mongos no longer knows
        # the participants.
        connection = self._connection
        if connection is None or connection.is_closed:
            return False
        if self._is_awaiting_reply or not is_abortable(self._session):
            return False
        # A mongos also answers `NoSuchTransaction` if it has restarted, or if only one shard has
        # lost the transaction. That proves nothing about the other shards.
        is_absence_proof = self._was_rejected or not connection.is_mongos
        try:
            with share_of_timeout(0.5):  # the rest is for `killSessions`
                yield from command_in_session(self._session, _ABORT)
        except PyMongoError as exc:
            # One of the driver's frames refers to the error. That cycle would keep all their
            # callers, and so the call's statements, until the next garbage collection.
            exc.__traceback__ = None
            self._busy_mongos.discard(connection.address)  # a late abort does no harm
            if code_of(exc) == Code.NO_SUCH_TRANSACTION and is_absence_proof:
                self._opened_at = None
            return False
        self.on_ended_everywhere()
        return True

    def _kill(self) -> Steps[None]:
        """Stop whatever the session is doing, on all shards."""
        session = self._session
        if may_be_sharded(session.client):
            mark_dirty(session)  # its mongos keeps listing the transaction, so others will reap it
        yield from drop_pinned_connection(session)
        try:
            if not (yield from self._kill_on_busy_mongos()):
                suspects = [self._connection.address] if self._connection else []
                yield from kill_sessions(session.client, [session.session_id["id"]], suspects)
        except BaseException:
            mark_dirty(session)  # the command may still arrive
            raise

    def _kill_on_busy_mongos(self) -> Steps[bool]:
        """Stop statements that a mongos may yet deliver, and return whether any was reached.

        A kill through another mongos would not, and such a statement can open a transaction.
        """
        client = self._session.client
        was_reached = False
        for address in self._busy_mongos.intersection(mongos_addresses(client)):
            with suppress(PyMongoError), share_of_timeout(0.5):
                command = {"killSessions": [self._session.session_id]}
                yield from admin_command(client, command, address)
                self._busy_mongos.discard(address)
                was_reached = True
        return was_reached

    def _retire_if_reapable(self) -> None:
        if reaper.may_be_reaped(self.seconds_open, self._connection):
            mark_dirty(self._session)
