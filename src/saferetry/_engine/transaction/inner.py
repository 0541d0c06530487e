"""A transaction that a handler's own code starts, which becomes a savepoint in the handler's."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol

from pymongo.errors import InvalidOperation

from saferetry._client.driver.binding import AmbientTransaction, InnerTransaction
from saferetry._engine.transaction.scopes import active_scopes, started_here
from saferetry._engine.transaction.staging import StagedDocuments

_CANNOT_ROLL_BACK = (
    "a transaction inside a handler was aborted, but cannot be rolled back alone: an operation "
    "without its session depends on its writes, or the handler is too large to replay. Pass the "
    "session to all operations in the transaction"
)


class OuterTransaction(AmbientTransaction, Protocol):
    """What a savepoint needs of the handler's `Transaction`."""

    inner_savepoints: set[object]
    staged: StagedDocuments

    def roll_back_to(self, savepoint: object, error: BaseException) -> None:
        """Undo the writes that were made within a savepoint, because of this error."""


class SavepointTransaction(InnerTransaction):
    """The statements that are sent with one session between its start and its commit or abort.

    A statement belongs to it by its session, and not by the block that it stands in. As in PyMongo,
    a write without the session, such as an audit entry, survives the abort.

    The handler's other threads and tasks wait while it is open. The server sees only one
    transaction, so no write conflict would keep them from overwriting each other's updates.

    Args:
        outer: the handler's transaction.
        savepoint: a member of its `inner_savepoints`.
    """

    outer: OuterTransaction

    def __init__(self, outer: OuterTransaction, savepoint: object) -> None:
        self.outer = outer
        self._savepoint = savepoint
        self._scopes = active_scopes.get() | {savepoint}
        self._started = started_here.get() | {savepoint}
        started_here.set(self._started)

    @property
    def is_open(self) -> bool:
        """Whether it can still be committed."""
        return self._savepoint in self.outer.inner_savepoints and not self.outer.has_ended

    @contextmanager
    def entered(self) -> Iterator[None]:
        """Attribute statements to it, even in a thread that lacks the handler's context."""
        with (
            active_scopes.set(active_scopes.get() | self._scopes),
            started_here.set(started_here.get() | self._started),
        ):
            yield

    def commit(self) -> None:
        """Leave its writes to the handler's commit."""
        self._close()

    def abort(self) -> None:
        """Undo its writes."""
        if self.is_open:
            self.outer.staged.discard(self._savepoint)
            self.outer.roll_back_to(self._savepoint, InvalidOperation(_CANNOT_ROLL_BACK))
        self._close()

    def _close(self) -> None:
        self.outer.inner_savepoints.discard(self._savepoint)
        started_here.set(started_here.get() - {self._savepoint})
