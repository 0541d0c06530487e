"""Decides whether a unit of work that has returned has done anything."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass

from saferetry._engine.transaction.base import Transaction
from saferetry._engine.transaction.scopes import active_scopes


def has_done_work(transaction: Transaction, scope: object, returned: object) -> bool:
    """Return whether a call that ran in this scope has written, published or returned anything."""
    return (
        returned is not None
        or _without_bookkeeping(transaction.write_count, scope) > 0
        or transaction.staged.count(scope) > 0
    )


def has_only_read(transaction: Transaction, scope: object) -> bool:
    """Return whether such a call has not even sent a write that matched nothing."""
    return not _without_bookkeeping(transaction.sent_write_count, scope)


@dataclass(frozen=True, slots=True)
class _BookkeepingIn:
    """The scope of those writes within another scope that record a call that has only read."""

    scope: object


@contextmanager
def as_bookkeeping() -> Iterator[None]:
    """Keep a nested call's record from counting as work of the calls around it."""
    scopes = active_scopes.get()
    with active_scopes.set(scopes.union(map(_BookkeepingIn, scopes))):
        yield


def _without_bookkeeping(count: Callable[[object], int], scope: object) -> int:
    return count(scope) - count(_BookkeepingIn(scope))
