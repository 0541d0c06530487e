"""The sessions that the application starts.

Inside a handler such a session is only a handle: its operations are sent with the handler's
session. The driver still checks and tracks its transactions, but takes them for empty, and so sends
nothing to commit or abort them.
"""

from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Self, cast

from saferetry._base.deadline import stop_transaction_if_late
from saferetry._base.proof import CompoundCall
from saferetry._base.steps import Steps, current_caller
from saferetry._client.driver.backend import backend_of, is_async
from saferetry._client.driver.binding import (
    InnerTransaction,
    StatementExecutor,
    current_transaction,
    transaction_for,
    transaction_of,
)
from saferetry._client.driver.outside import left_transactions
from saferetry._client.driver.session import AsyncSession, CommandObserver, SyncSession
from saferetry._client.driver.types import AnyClient, AnySession, Document


class ExplicitSession:
    """Mixin for the observable session classes; create one with `new_explicit_session`."""

    _inner: InnerTransaction | None = None
    _txn_number_owner: object = None

    # The driver's attributes.
    client: AnyClient
    options: Any
    in_transaction: bool
    _transaction: Any
    _check_ended: Any

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        # PyMongo forbids the concurrent use of a session, but does not prevent it.
        self._observers: dict[object, CommandObserver] = {}
        self._started_in = current_transaction.get()

    def __deepcopy__(self, memo: object) -> Self:
        return self  # as a handler's argument, it is the same session in every attempt

    @property
    def observer(self) -> CommandObserver | None:
        """The observer of the calling thread's or task's operation."""
        return self._observers.get(current_caller())

    @observer.setter
    def observer(self, observer: CommandObserver | None) -> None:
        if observer is None:
            self._observers.pop(current_caller(), None)
        else:
            self._observers[current_caller()] = observer

    @property
    def has_callers_txn_number(self) -> bool:
        """Whether it was the calling thread or task that took the latest `txnNumber`."""
        return self._txn_number_owner == current_caller()

    def transaction_to_join(self) -> StatementExecutor | None:
        """Return the handler's transaction that this session's operations belong to here.

        Raises:
            TransactionUsageError: they would have to join it, but cannot.
        """
        transaction = transaction_for(self.client)
        inner = self._inner
        if inner is not None and inner.is_open and transaction in (None, inner.outer):
            return transaction_of(inner.outer.session)
        if inner is not None:
            raise (transaction or inner.outer).refuse(
                "a transaction that another call or attempt has started",
                "start and end it within the handler, in a `with` block",
            )
        if transaction is None:
            self._refuse_outside_its_handler()
            return None
        self._check_ended()
        if self.in_transaction:
            raise transaction.refuse(
                "a transaction that was started before the call",
                "start it inside the handler",
            )
        if self.options.snapshot:
            raise transaction.refuse(
                "a snapshot session",
                "read before the handler, or in saferetry.outside_transaction()",
            )
        transaction.joined_sessions.add(cast("AnySession", self))
        return transaction

    def _refuse_outside_its_handler(self) -> None:
        """Refuse a running handler's session where every attempt's writes would take effect."""
        owner = self._started_in
        if owner is None or owner.has_ended or owner in left_transactions.get():
            return
        if owner.session.client is self.client:
            raise owner.refuse(
                "its session in a thread without its context",
                "use pool.submit(contextvars.copy_context().run, work)",
            )

    def statement_scope(self) -> AbstractContextManager[None]:
        """Return a context in which statements belong to this session's transaction, if any."""
        return nullcontext() if self._inner is None else self._inner.entered()

    def _start_retryable_write(self) -> None:
        self._txn_number_owner = current_caller()
        super()._start_retryable_write()  # type: ignore[misc]  # mixin

    def start_transaction(self, *args: Any, **kwargs: Any) -> Any:
        """Start a transaction; inside a handler, a savepoint."""
        return backend_of(self.client).run(self._start(*args, **kwargs))

    def commit_transaction(self) -> Any:
        """Commit; inside a handler, leave the writes to the handler's commit."""
        return backend_of(self.client).run(self._commit())

    def abort_transaction(self) -> Any:
        """Abort; inside a handler, undo only the writes of this session's transaction."""
        return backend_of(self.client).run(self._abort())

    def with_transaction(self, *args: Any, **kwargs: Any) -> Any:
        """Run a callback in a transaction. All its attempts share one deadline, if any applies."""
        client: Any = self.client
        run = partial(super().with_transaction, *args, **kwargs)  # type: ignore[misc]  # mixin
        # Looked up on the class, because the in-memory client does not inherit the method.
        deadline = partial(client.__class__._call_deadline, client)

        async def run_async() -> Any:
            with CompoundCall(), deadline():
                return await run()

        if is_async(client):
            return run_async()
        # Not as steps, which would turn a `StopIteration` into a `RuntimeError`.
        with CompoundCall(), deadline():
            return run()

    def _start(self, *args: Any, **kwargs: Any) -> Steps[Any]:
        if self._inner is not None and not self._inner.is_open:
            yield from self._abort()  # an interrupted attempt has left it behind
        transaction = self.transaction_to_join()
        stop_transaction_if_late()
        context = yield partial(super().start_transaction, *args, **kwargs)  # type: ignore[misc]  # mixin
        if transaction is not None:
            options = self._transaction.opts
            try:
                self._inner = yield from transaction.begin_inner(
                    options.read_concern, options.write_concern
                )
            except GeneratorExit:
                raise  # no further step can run
            except BaseException:
                yield from self._abort()
                raise
        return context

    def _commit(self) -> Steps[None]:
        if self._inner is not None:
            self.transaction_to_join()  # refuses it if its writes are gone
            self._inner.commit()
            self._inner = None
        yield super().commit_transaction  # type: ignore[misc]  # mixin

    def _abort(self) -> Steps[None]:
        if self._inner is not None:
            self._inner.abort()
            self._inner = None
        yield super().abort_transaction  # type: ignore[misc]  # mixin


_SyncExplicit = type("ClientSession", (ExplicitSession, SyncSession), {})
_AsyncExplicit = type("AsyncClientSession", (ExplicitSession, AsyncSession), {})


def new_explicit_session(client: AnyClient, options: Document) -> AnySession:
    """Create the session that `start_session` returns."""
    session_class: Any = _AsyncExplicit if is_async(client) else _SyncExplicit
    session: AnySession = session_class.with_placeholder(client, options, implicit=False)
    return session
