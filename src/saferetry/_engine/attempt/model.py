"""The interfaces and outcomes that decorated calls and Kafka messages share."""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, Protocol

from saferetry._base.public import exported_from
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnySession, Document
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.base import Transaction


@exported_from("saferetry")
@dataclass(frozen=True, slots=True)
class Failure:
    """The argument of an `on_failure` function.

    Attributes:
        handler: the handler's name.
        key: the idempotency key, or None if it could not be derived. For a topic it is always the
            message's position, also with `key=`.
        arguments: the handler's arguments, by parameter name.
        exception: why the handler failed.
        attempts: how often it ran.
    """

    handler: str
    key: str | None
    arguments: Mapping[str, Any]
    exception: Exception
    attempts: int


class AlreadyCompletedError(Exception):
    """Another attempt has completed the same work in the meantime."""


class UnitOfWork(Protocol):
    """What runs in one transaction: a decorated call, a timer, or a batch of Kafka messages."""

    @property
    def label(self) -> CallLabel:
        """The name of the work."""

    def call(self) -> Any:
        """Run the user's code; an async handler returns an awaitable."""


class Completion(Protocol):
    """What shows that one unit of work is done: its record, an offset, or a timer's absence."""

    def prepare(self) -> Steps[None]:
        """Do what must precede a transaction."""
        yield from ()

    def find(self, session: AnySession | None = None, /) -> Steps[Document | None]:
        """Return the record of the work, as the majority or the given session sees it.

        Raises:
            AlreadyCompletedError: the work is complete, and no record is kept for it.
        """

    def find_linearizable(self) -> Steps[Document | None]:
        """Like `find` without a session, but wait for a commit that is under way."""

    def seems_complete(self) -> Steps[bool]:
        """Return whether an attempt should stop and look the work up again; raises like `find`."""
        return (yield from self.find()) is not None

    def encode(self, returned: Any, /) -> tuple[Any, Any]:
        """Return what the caller gets, and what is saved."""
        return returned, returned

    def save(self, result: Any, session: AnySession, /) -> Steps[None]:
        """Mark the work as complete, in the session's transaction.

        Raises:
            AlreadyCompletedError: it is marked already.
        """

    def save_without_work(self, _result: Any, transaction: Transaction, /) -> Steps[None]:
        """Like `save`, for work that has only read. It may have read another attempt's writes."""
        if (yield from self.find(transaction.session)) is not None:
            raise AlreadyCompletedError

    def add_follow_up(self, _transaction: Transaction, /) -> None:
        """Add to a transaction's `follow_ups`, if there is anything to do after a commit."""
        return


@dataclass(frozen=True, slots=True)
class Committed:
    """The attempt succeeded with this result."""

    result: Any


@dataclass(frozen=True, slots=True)
class Retry:
    """The attempt decided nothing: consult the store, then try again.

    Attributes:
        error: the cause; `AlreadyCompletedError` if a concurrent call has completed the work.
    """

    error: BaseException


@dataclass(frozen=True, slots=True)
class ForcedRerun(Retry):
    """A test has rolled the attempt back. Repeat it at once, uncounted and without an event."""


@dataclass(frozen=True, slots=True)
class Unavailable:
    """The infrastructure has failed, and another attempt now would not help.

    Attributes:
        error: the cause, such as a full disk, a missing privilege or overload.
    """

    error: BaseException


@dataclass(frozen=True, slots=True)
class Failed:
    """The attempt failed and was rolled back.

    Attributes:
        error: the cause.
        was_swallowed: whether the handler caught this error, which the transaction cannot survive.
    """

    error: BaseException
    was_swallowed: bool = False


Outcome = Committed | Retry | Unavailable | Failed
