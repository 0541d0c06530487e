"""Reads what an after-commit function has asked for by raising `ParkCall` or `PostponeCall`."""

import datetime as dt
import re
from email.utils import parsedate_to_datetime

from saferetry._base import clock
from saferetry.errors import ParkCall, PostponeCall

# RFC 9110, section 10.2.3, allows only whole seconds, but some services send a fraction.
_SECONDS = re.compile(r"[0-9]+(\.[0-9]+)?")
_MAX_WAIT = 1_000 * 365 * 86_400  # seconds; longer than any `retry_for`, and still fits a date


def instruction_in(exc: BaseException) -> ParkCall | PostponeCall | None:
    """Return the instruction that an error is, or that a task group has collected in it.

    In a group, the longest postponement wins, because the next attempt repeats every task. The call
    is parked only if all members say so, because the other tasks' work would be given up too.
    """
    if isinstance(exc, ParkCall | PostponeCall):
        return exc
    if not isinstance(exc, BaseExceptionGroup):
        return None
    members = [instruction_in(each) for each in exc.exceptions]
    if postponements := [each for each in members if isinstance(each, PostponeCall)]:
        return max(postponements, key=seconds_to_wait)
    return members[0] if all(isinstance(each, ParkCall) for each in members) else None


def is_planned_wait(exc: BaseException) -> bool:
    """Return whether an error consists of postponements that name a time, and so is no failure.

    A service that names no time may be down.
    """
    if isinstance(exc, BaseExceptionGroup):
        return all(map(is_planned_wait, exc.exceptions))
    return isinstance(exc, PostponeCall) and seconds_to_wait(exc) > 0


def seconds_to_wait(postponement: PostponeCall) -> float:
    """Return the wait that is asked for, or 0 if the value is missing, unreadable or past."""
    wait = postponement.retry_after
    if isinstance(wait, str):
        wait = _read_header(wait)
    elif isinstance(wait, dt.timedelta):
        wait = wait.total_seconds()
    return min(wait, _MAX_WAIT) if wait is not None and wait > 0 else 0.0  # also for NaN


def _read_header(text: str) -> float:
    """Return the longest wait, because HTTP clients join a repeated header's values with ", "."""
    # A date can be read without its weekday, which this splits off.
    return max(_read_value(each.strip()) for each in text.split(", ")) or _read_value(text)


def _read_value(text: str) -> float:
    if _SECONDS.fullmatch(text):
        return float(text)
    try:
        date = parsedate_to_datetime(text)
    except ValueError, OverflowError:
        return 0.0
    # HTTP's dates are in UTC, although one of their three formats does not say so.
    return date.replace(tzinfo=date.tzinfo or dt.UTC).timestamp() - clock.since_epoch()
