"""Access to the driver's client-side operation timeout (`pymongo.timeout`, `timeoutMS`)."""

import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext

import pymongo
from pymongo import _csot

from saferetry._base.deadline import expiry, time_left
from saferetry._client.driver.types import AnyClient

_SHORTEST_TIMEOUT = 0.001  # seconds; to the driver, 0 means no timeout

# The argument of the enclosing `pymongo.timeout`, or None. 0 lifts the client's `timeoutMS`.
enclosing_timeout: Callable[[], float | None] = _csot.get_timeout

# The seconds that the enclosing `pymongo.timeout` has left, or None.
remaining_timeout: Callable[[], float | None] = _csot.remaining


def clients_timeout(client: AnyClient) -> AbstractContextManager[None]:
    """Apply the client's `timeoutMS` to a block, unless a `pymongo.timeout` overrides it."""
    return pymongo.timeout(client.options.timeout) if enclosing_timeout() is None else nullcontext()


def available_time() -> float:
    """Return the seconds that `pymongo.timeout` and the deadline leave; infinite without either."""
    remaining = remaining_timeout()
    return min(time_left(), math.inf if remaining is None else max(remaining, 0.0))


def is_under_applications_timeout() -> bool:
    """Return whether a `pymongo.timeout` applies that ends before the call's deadline."""
    return remaining_timeout() is not None and _csot.DEADLINE.get() < expiry()


@contextmanager
def capped_timeout() -> Iterator[None]:
    """Make `pymongo.timeout` and `timeoutMS`, if either is in use, end by the call's deadline."""
    with _csot.DEADLINE.set(min(_csot.DEADLINE.get(), expiry())):
        yield


def share_of_timeout(share: float, *, at_most: float = math.inf) -> AbstractContextManager[None]:
    """Limit a block to a share of the time that is left, so that the next step has some too.

    Args:
        share: the fraction of what the enclosing `pymongo.timeout` and the deadline leave.
        at_most: a limit in seconds; required unless one of those applies.
    """
    seconds = share * available_time()
    return pymongo.timeout(max(min(seconds, at_most), _SHORTEST_TIMEOUT))


@contextmanager
def independent_timeout(seconds: float, *, at_least: float | None = None) -> Iterator[None]:
    """Apply a timeout that may outlast the enclosing `pymongo.timeout`, as clean-up needs.

    It never outlasts the call's deadline.

    Args:
        seconds: the timeout.
        at_least: if given, an enclosing timeout shortens this one, but not below this value.
    """
    remaining = remaining_timeout()
    if at_least is not None and remaining is not None:
        seconds = max(at_least, min(remaining, seconds))
    with _csot.DEADLINE.set(expiry()), pymongo.timeout(seconds):
        yield
