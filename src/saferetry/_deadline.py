"""The deadline of the current call, which caps every wait of saferetry and of the driver."""

from __future__ import annotations

import math
import os
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from contextvars import ContextVar

from pymongo.errors import ServerSelectionTimeoutError

from saferetry._steps import Sleep, Steps

DEFAULT_POLL_INTERVAL_MS = 300_000  # in all Kafka libraries
POLL_MARGIN = 0.1  # of the poll interval, for committing offsets and reaching the next poll
DEADLINE_EXCEEDED = (
    "saferetry: the deadline has passed. If MongoDB is healthy, the call needs more time: raise "
    "its timeout or the poll interval, or poll fewer records"
)

_CLEANUP_RATIO = 0.1
_MAX_CLEANUP = 0.5  # seconds
_SHORTEST_WAIT = 0.001  # seconds; to the driver, 0 means no timeout

current_deadline: ContextVar[Deadline | None] = ContextVar("saferetry_deadline", default=None)

# Takes the next message's seconds from the poll budget; returns None if that has lapsed.
current_poll: ContextVar[Callable[[], float | None] | None] = ContextVar(
    "saferetry_poll", default=None
)


def _forget_limits() -> None:
    current_deadline.set(None)
    current_poll.set(None)


if hasattr(os, "register_at_fork"):  # a forked worker would never see its parent's call end
    os.register_at_fork(after_in_child=_forget_limits)


class DeadlineExceededError(ServerSelectionTimeoutError):
    """No time is left to send a command. Like its base class, it is transient."""


class Deadline(AbstractContextManager[None]):
    """Limits the waits within a `with` block, in place of any enclosing deadline.

    Args:
        seconds: the time from now; `math.inf` exempts the block from the poll settings.
        reserves_cleanup: whether work ends a little earlier, to leave time for an abort.

    Attributes:
        expires: the monotonic time at which work ends.
        cleanup_seconds: the time that is reserved after that.
        has_ended: whether the block was left. Tasks that outlive it still see this object.
    """

    def __init__(self, seconds: float, *, reserves_cleanup: bool = True) -> None:
        reserve = min(_CLEANUP_RATIO * seconds, _MAX_CLEANUP)
        self.cleanup_seconds = reserve if reserves_cleanup else 0.0
        self.expires = time.monotonic() + seconds - self.cleanup_seconds
        self.has_ended = False

    def __enter__(self) -> None:
        self._token = current_deadline.set(self)

    def __exit__(self, *_exc_info: object) -> None:
        self.has_ended = True
        current_deadline.reset(self._token)


def active_deadline() -> Deadline | None:
    """Return the deadline that applies to this thread or task."""
    deadline = current_deadline.get()
    return None if deadline is None or deadline.has_ended else deadline


def expiry() -> float:
    """Return the monotonic time at which work ends; infinite without a deadline."""
    deadline = current_deadline.get()
    return math.inf if deadline is None or deadline.has_ended else deadline.expires


def time_left() -> float:
    """Return the seconds left for work, never negative; infinite without a deadline."""
    return max(0.0, expiry() - time.monotonic())


def capped(timeout: float | None) -> float | None:
    """Return a timeout in seconds, or None for none, shortened to end by the deadline."""
    left = time_left()
    return max(left, _SHORTEST_WAIT) if left < (timeout or math.inf) else timeout


def take_seconds(default_share: float) -> float:
    """Return the time for a call that begins now; infinite if nothing limits it.

    That is the rest of an enclosing deadline, or else the next share of the poll budget, or else
    the share that the settings give.
    """
    if active_deadline() is not None:
        return time_left()
    take_share = current_poll.get()
    share = None if take_share is None else take_share()
    return default_share if share is None else share


def cleanup_time() -> AbstractContextManager[None]:
    """Let a block use the reserve, even if the handler's own code has overrun the deadline."""
    deadline = active_deadline()
    if deadline is None:
        return nullcontext()
    return Deadline(time_left() + deadline.cleanup_seconds, reserves_cleanup=False)


def check_deadline() -> None:
    """Raise `DeadlineExceededError` if no time is left."""
    if time.monotonic() >= expiry():
        raise DeadlineExceededError(DEADLINE_EXCEEDED)


def bounded_sleep(seconds: float) -> Sleep:
    """Return a wait that ends by the deadline."""
    return Sleep(min(seconds, time_left()))


def sleep_or_expire(seconds: float) -> Steps[None]:
    """Wait, but raise `DeadlineExceededError` at the deadline."""
    yield bounded_sleep(seconds)
    check_deadline()
