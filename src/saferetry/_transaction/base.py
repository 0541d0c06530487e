"""The interface that the server's transaction and the in-memory one share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar

from saferetry._driver.binding import AmbientTransaction, attach_transaction
from saferetry._driver.types import AnySession
from saferetry._steps import Steps
from saferetry._transaction.budget import RetryBudget
from saferetry._transaction.state import Lifecycle
from saferetry.errors import RefusedInRecordError

# The scopes that enclose the running code: the digest of each idempotent call, and a unique object
# for each savepoint. Statements are attributed to them, and child tasks inherit them.
active_scopes: ContextVar[frozenset[object]] = ContextVar("saferetry_scopes", default=frozenset())

HANDLER_HAS_ENDED = (
    "the handler that this operation belongs to has ended or failed: let it wait for its tasks. "
    "Start a task that must outlive it before the call, or with "
    "asyncio.create_task(..., context=contextvars.Context())"
)


class Transaction(AmbientTransaction, ABC):
    """The transaction of one attempt of a handler. `ServerTransaction` is the real one.

    Attributes:
        session: the session that the handler's operations join.
        budget: how long statements and the commit may be retried.
        lifecycle: the state, and the reason for an abort.
        has_statements: whether any operation has joined.
        nested_calls: the digests of the nested idempotent calls that are running.
    """

    def __init__(self, session: AnySession, budget: RetryBudget) -> None:
        self.session = session
        self.budget = budget
        self.lifecycle = Lifecycle()
        self.has_statements = False
        self.nested_calls: set[str] = set()
        attach_transaction(session, self)

    @abstractmethod
    def start(self) -> Steps[None]:
        """Begin the transaction."""

    @abstractmethod
    def join(self) -> Steps[None]:
        """Wait for the operations and nested calls that other threads and tasks have begun."""

    @abstractmethod
    def commit(self) -> Steps[None]:
        """Commit.

        Raises:
            AttemptAborted: the transaction is doomed.
            PyMongoError: the commit failed, or its outcome is unknown.
        """

    @abstractmethod
    def abort(self, *, succeeded: bool = False) -> Steps[None]:
        """Roll back and release the locks, unless the transaction has ended.

        Args:
            succeeded: the handler returned and there is nothing to commit.
        """

    @abstractmethod
    def roll_back_to(self, savepoint: object, error: BaseException) -> None:
        """Undo the writes that were made within a savepoint, because of this error."""

    @abstractmethod
    def is_permanent(self, exc: BaseException) -> bool:
        """Return whether the latest command would get this error again."""

    @property
    def sent_write(self) -> bool:
        """Whether a write may have been sent, whatever its reply said. It must be committed."""
        return self.has_statements

    @property
    def has_ended(self) -> bool:
        """Whether the transaction is committed or aborted."""
        return self.lifecycle.has_ended

    def refuse(self, what: str, remedy: str) -> RefusedInRecordError:
        """Return the error for something that cannot join, and rule out the commit."""
        error = RefusedInRecordError(f"{what} cannot be part of a handler's transaction: {remedy}")
        self.lifecycle.doom(error, retry=False)
        return error

    @contextmanager
    def savepoint(self, digest: str) -> Iterator[object]:
        """Undo the writes of this block, and only those, if it raises.

        Args:
            digest: identifies the idempotent call that the block belongs to.
        """
        savepoint = object()
        token = active_scopes.set(active_scopes.get() | {digest, savepoint})
        try:
            yield savepoint
        except BaseException as exc:
            self.roll_back_to(savepoint, exc)
            raise
        finally:
            active_scopes.reset(token)


class TransactionProvider(ABC):
    """A client that brings its own kind of transaction, as the in-memory client does."""

    @abstractmethod
    def _new_transaction(self, digest: str, budget: RetryBudget) -> Transaction:
        """Return a transaction for one attempt of the idempotent call with this digest."""
