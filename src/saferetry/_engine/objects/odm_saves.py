"""Notices the saves of ODM documents that no snapshot can roll back, wherever they are held.

After a rollback such an object takes its changes for stored, and its earlier state is unknown. The
handler is therefore not run again, and the object cannot be saved any more.

A method that fills the object from the database, such as `reload` or `modify`, may put uncommitted
values into it. The state before that is known, and a rollback resets the object to it.
"""

import sys
import threading
from collections.abc import Callable, Collection, Container, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from weakref import WeakKeyDictionary, WeakValueDictionary

from saferetry._client.driver.binding import current_transaction
from saferetry._client.driver.outside import left_transactions
from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.scopes import active_scopes
from saferetry._engine.transaction.state import State
from saferetry._frameworks.odm_hooks import DocumentHooks
from saferetry._frameworks.questions import ODM_PATCHES
from saferetry.errors import SafeRetryError

_Capture = Callable[[object], Callable[[], None]]


@dataclass(frozen=True, slots=True)
class _Refresh:
    """A document that may have received uncommitted values.

    Attributes:
        reset: gives it its earlier state.
        was_saved: whether that state includes a save that is not committed.
    """

    document: object
    reset: Callable[[], None]
    was_saved: bool


@dataclass(slots=True)
class _Usage:
    """The documents of one attempt, by `id`, because they may not be hashable.

    Attributes:
        capture: returns a function that resets a document to its present state.
        refreshes: the first for each document and set of scopes, in order.
        loaded: those that it has created or loaded, as the next attempt will.
        saved: those that it has saved, as long as they exist.
        scopes: the scopes in which each was saved.
        older: the class name of each that it has changed or saved but not loaded.
    """

    capture: _Capture
    refreshes: dict[tuple[int, frozenset[object]], _Refresh] = field(default_factory=dict)
    loaded: set[int] = field(default_factory=set)
    saved: WeakValueDictionary[int, object] = field(default_factory=WeakValueDictionary)
    scopes: dict[int, frozenset[object]] = field(default_factory=dict)
    older: dict[int, str] = field(default_factory=dict)


_usages = WeakKeyDictionary[object, _Usage]()  # by transaction
_stale = WeakValueDictionary[int, object]()  # the documents whose save was rolled back
_refreshed_by = WeakValueDictionary[int, object]()  # the transaction of each latest refresh
_prepared: ContextVar[set[int] | None] = ContextVar("saferetry_prepared", default=None)
_patched: set[str] = set()
_patch_lock = threading.Lock()


@contextmanager
def preparing_attempt() -> Iterator[None]:
    """Count the documents that this block creates, as a decoder does, as its attempt's own."""
    _patch_imported_odms()
    with _prepared.set(set()):
        yield


def begin_attempt(transaction: Transaction, capture: _Capture) -> None:
    """Follow the documents of the ODMs that the application has imported."""
    _patch_imported_odms()
    if _patched:
        prepared = None if left_transactions.get() else _prepared.get()
        _usages[transaction] = _Usage(capture, loaded=set(prepared or ()))


def _patch_imported_odms() -> None:
    for (module, name), patch in ODM_PATCHES:
        if module not in _patched and hasattr(sys.modules.get(module), name):
            with _patch_lock:
                if module not in _patched:
                    patch(getattr(sys.modules[module], name), _HOOKS)
                    _patched.add(module)


def end_attempt(
    transaction: Transaction, restorable_in: Callable[[object], Container[int]]
) -> SafeRetryError | None:
    """Mark the documents whose save was undone, and return the error if that rules out a rerun.

    Args:
        transaction: the attempt's transaction.
        restorable_in: returns the `id` of each document that a transaction's snapshots reset.
    """
    usage = _usages.pop(transaction, None)
    if usage is None:
        return None
    restorable = restorable_in(transaction)
    is_committed = transaction.lifecycle.state is State.COMMITTED
    for address, document in list(usage.saved.items()):
        is_undone = not is_committed and address not in restorable
        if is_undone or usage.scopes[address] & transaction.rolled_back:
            _stale[address] = document
    _undo_refreshes(
        transaction, usage, () if is_committed else restorable, is_total=not is_committed
    )
    for address, name in usage.older.items():
        if not is_committed and address not in restorable:
            return SafeRetryError(
                f"the handler cannot run again after its rollback, because it has saved a {name} "
                "from before the call, which now takes its changes for stored. Load it inside "
                "the handler, or pass it as an argument"
            )
    return None


def on_restored(addresses: Collection[int]) -> None:
    """Forget the undone saves of documents that a nested call has reset, and reset the others."""
    transaction = current_transaction.get()
    if isinstance(transaction, Transaction) and (usage := _usages.get(transaction)):
        for address in usage.scopes.keys() & addresses:
            usage.scopes[address] -= transaction.rolled_back
        _undo_refreshes(transaction, usage, addresses, is_total=False)


def _undo_refreshes(
    transaction: Transaction, usage: _Usage, restorable: Container[int], *, is_total: bool
) -> None:
    """Reset what was refreshed in the whole transaction, or in its rolled-back savepoints."""
    for (address, scopes), refresh in reversed(list(usage.refreshes.items())):
        if not (is_total or scopes & transaction.rolled_back):
            continue
        del usage.refreshes[address, scopes]
        # Otherwise another caller has replaced the values since, and may be using them.
        if address not in restorable and _refreshed_by.get(address) is transaction:
            refresh.reset()
            if is_total and refresh.was_saved:
                _stale[address] = refresh.document
            elif is_total:
                _stale.pop(address, None)


@contextmanager
def _refreshing(
    document: object,
    get_client: Callable[[], object],
    *,
    writes: bool,
    is_changed: Callable[[], bool],
) -> Iterator[None]:
    """Let a rollback undo what this block copies from the database into a document.

    Args:
        document: the object that receives the values.
        get_client: returns the client that fetches them. It is called only in a handler.
        writes: whether the block itself writes.
        is_changed: tells whether the document has unsaved changes, which the attempt may have made.
    """
    address = id(document)
    transaction = current_transaction.get()
    usage = None if transaction is None else _usages.get(transaction)
    if not (usage and transaction and transaction.session.client is get_client()):
        yield
        _refreshed_by.pop(address, None)
        return
    scopes = active_scopes.get()
    refresh = usage.refreshes.get((address, scopes))
    if refresh is None and (writes or any(map(transaction.write_count, scopes))):
        was_saved = address in _stale or address in usage.saved
        refresh = _Refresh(document, usage.capture(document), was_saved)
        if address not in usage.loaded and is_changed():
            usage.older[address] = type(document).__name__
    yield
    _refreshed_by[address] = transaction
    if refresh is not None:
        usage.refreshes[address, scopes] = refresh


def _on_loaded(document: object) -> None:
    """Note that a document has been created or loaded."""
    address = id(document)
    if (prepared := _prepared.get()) is not None:
        prepared.add(address)
    for transaction in (current_transaction.get(), *left_transactions.get()):
        if transaction is not None and (usage := _usages.get(transaction)):
            usage.loaded.add(address)
            usage.saved.pop(address, None)


def _on_reloaded(document: object) -> None:
    """Note that a document has been loaded again, and has forgotten its earlier saves."""
    _stale.pop(id(document), None)
    _on_loaded(document)


def _on_synced(document: object) -> None:
    """Note that a document has the stored values again, but still remembers its earlier saves."""
    if (transaction := current_transaction.get()) and (usage := _usages.get(transaction)):
        usage.loaded.add(id(document))


def _on_save(document: object, get_client: Callable[[], object]) -> None:
    """Note that a document is about to be saved.

    Args:
        document: the object to be saved.
        get_client: returns its client. It is called only in a handler, because a unit test that
            mocks the collection may have no client.

    Raises:
        SafeRetryError: an earlier save of it was rolled back.
    """
    address = id(document)
    name = type(document).__name__
    is_stale = address in _stale
    transaction = current_transaction.get()
    usage = None if transaction is None else _usages.get(transaction)
    if (
        usage
        and isinstance(transaction, Transaction)
        and transaction.session.client is get_client()
    ):
        scopes = usage.scopes[address] if address in usage.saved else frozenset()
        is_stale = is_stale or bool(scopes & transaction.rolled_back)
        usage.scopes[address] = scopes | active_scopes.get()
        usage.saved[address] = document
        if address not in usage.loaded:
            usage.older[address] = name
    if is_stale:
        raise SafeRetryError(
            f"this {name} was not saved: a handler's rollback has undone its previous save, so it "
            "would omit those changes. Load it again; a handler should load what it saves"
        )


_HOOKS = DocumentHooks(
    on_loaded=_on_loaded,
    on_reloaded=_on_reloaded,
    on_synced=_on_synced,
    on_save=_on_save,
    refreshing=_refreshing,
    handlers_transaction=current_transaction.get,
)
