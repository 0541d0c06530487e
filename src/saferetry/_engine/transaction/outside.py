"""`outside_transaction`, and the watch that keeps its writes from waiting for their own handler.

The server lets a write wait for a transaction's lock, and does not say that it does. Hence the
handler's transaction makes way for a slow write to a collection in which it holds locks. In a
transaction of the application's own, the write gets conflicts instead, which count as one slow
write.
"""

import functools
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from weakref import WeakKeyDictionary

from pymongo.errors import ClientBulkWriteException, PyMongoError

from saferetry._base import clock
from saferetry._base.error_codes import Code
from saferetry._client.driver.binding import current_transaction
from saferetry._client.driver.held_writes import WriteBuffer
from saferetry._client.driver.operation import Operation
from saferetry._client.driver.outside import left_transactions, watch_outside_writes
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.watchdog import Watchdog, start_thread

_PATIENCE = 2.0  # seconds for which a write may take before it counts as blocked

# When a write outside each transaction first had a conflict, since it last made way.
_first_conflicts = WeakKeyDictionary[Transaction, float]()

_watchdog = Watchdog()

_running_import = ContextVar["_ImportBlock | None"]("saferetry_running_import", default=None)


def outside_transaction() -> AbstractContextManager[None]:
    """Return a context in which a handler's operations do not join its transaction.

    Operations in the block, of any client, and tasks started in it run as they would outside a
    handler: they take effect at once, survive a rollback and are repeated by each attempt. They do
    not see the handler's writes. The handler's deadline still applies. Use a plain `with` in sync
    and async code alike, and do not `yield` inside it. Outside a handler it does nothing.

    A handler that is called in the block commits by itself, and only such a handler may use the
    outbox there. A cursor stays wherever it first fetched. A session whose transaction is already
    open, as in Django's `atomic`, stays in the handler's transaction.

    Example:
        with saferetry.outside_transaction():
            db.audit.insert_one({"order": order, "event": "attempted"})
    """
    _install_watch()
    return _Block()


def outside_for_import() -> AbstractContextManager[None]:
    """Return a context like `outside_transaction`, for the top level of a module."""
    _install_watch()
    return _ImportBlock()


class _Block(AbstractContextManager[None]):
    """Not a `contextmanager`, which as a decorator would silently miss a coroutine's body."""

    _settles_buffer = True

    def __enter__(self) -> None:
        transaction = current_transaction.get()
        if self._settles_buffer and isinstance(transaction, WriteBuffer):
            transaction.stop_buffering()
        left = (*left_transactions.get(), transaction)
        running = tuple(each for each in left if each is not None and not each.has_ended)
        self._left_token = left_transactions.set(running)
        self._transaction_token = current_transaction.set(None)

    def __exit__(self, *_exc_info: object) -> None:
        current_transaction.reset(self._transaction_token)
        left_transactions.reset(self._left_token)


class _ImportBlock(_Block):
    """Lets a module's writes precede the handler's operations, as after an eager import.

    The handler's buffered writes therefore stay in their buffer, and its snapshot is renewed if
    the module has written. Otherwise it could not read a document that the module has just seeded.
    That also holds for a write that changes nothing, because a worker that starts at the same time
    may have made the same seed after the snapshot.
    """

    _settles_buffer = False
    has_written = False

    def __enter__(self) -> None:
        super().__enter__()
        self._import_token = _running_import.set(self)

    def __exit__(self, *exc_info: object) -> None:
        if self.has_written:
            for transaction in running_left_transactions():
                transaction.renew_snapshot()
        _running_import.reset(self._import_token)
        super().__exit__(*exc_info)


def running_left_transactions() -> list[Transaction]:
    """Return the transactions that the running code has stepped out of and that are still open."""
    left = left_transactions.get()
    return [each for each in left if isinstance(each, Transaction) and not each.has_ended]


@functools.cache
def _install_watch() -> None:
    watch_outside_writes(_watch)


@contextmanager
def _watch(write: Operation) -> Iterator[None]:
    if (block := _running_import.get()) is not None:
        block.has_written = True
    transactions = running_left_transactions()
    on_slow = functools.partial(_make_way, write, transactions)
    try:
        with _watchdog.watching(_PATIENCE, on_slow) if transactions else nullcontext():
            yield
    except PyMongoError as exc:
        cause = exc.error if isinstance(exc, ClientBulkWriteException) else exc
        if getattr(cause, "code", None) == Code.WRITE_CONFLICT:
            _on_conflict(write, transactions)
        raise


def _on_conflict(write: Operation, transactions: list[Transaction]) -> None:
    now = clock.monotonic()
    due = [
        each for each in transactions if now - _first_conflicts.setdefault(each, now) > _PATIENCE
    ]
    for transaction in due:
        _first_conflicts.pop(transaction, None)
    if due:
        start_thread(lambda: _make_way(write, due, None))


def _make_way(write: Operation, transactions: list[Transaction], seconds: float | None) -> None:
    for transaction in transactions:
        transaction.make_way_for(write, seconds)
