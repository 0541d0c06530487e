"""Files the guard's failures under keys, so that a call looks only at those that may concern it.

A call that waits must keep the failures that it found at its start, also after they have expired.
So they are grouped by the minute in which they expire, and only whole minutes are dropped. A
shallow copy of the index then keeps them all, and costs the same for any number.

All threads share an index. Each use is one atomic operation, since a signal handler could deadlock
on a lock.
"""

from collections.abc import Hashable, Iterable

from saferetry._base import clock

_MINUTE = 60.0  # seconds

# By the monotonic time at which a minute ends, and then by key.
type Index[T] = dict[float, dict[Hashable, set[T]]]


def add[T](index: Index[T], failure: T, keys: Iterable[Hashable], expires: float) -> None:
    """File a failure under each key, at least until that monotonic time."""
    by_key = index.setdefault((expires // _MINUTE + 1) * _MINUTE, {})
    for key in keys:
        by_key.setdefault(key, set()).add(failure)


def discard[T](index: Index[T], failure: T, keys: Iterable[Hashable]) -> None:
    """Remove a failure from these keys, also in the copies of the index."""
    for key in keys:
        for failures in _filed_under(index, key):
            failures.discard(failure)


def find[T](index: Index[T], keys: Iterable[Hashable]) -> set[T]:
    """Return the failures under any of these keys. Some may have expired."""
    return set[T]().union(*(each.copy() for key in keys for each in _filed_under(index, key)))


def count[T](index: Index[T], key: Hashable) -> int:
    """Return how many failures `find` returns for a key, without looking at them."""
    return sum(map(len, _filed_under(index, key)))


def drop_expired[T](index: Index[T]) -> None:
    """Forget the minutes that have ended."""
    now = clock.monotonic()
    for end in index.copy():
        if end <= now:
            index.pop(end, None)


def _filed_under[T](index: Index[T], key: Hashable) -> list[set[T]]:
    return [by_key[key] for by_key in index.copy().values() if key in by_key]
