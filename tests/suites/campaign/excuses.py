"""Which of MongoDB's errors may reach the application during a passing outage.

A call that raises one with budget left is wrong, even if a later delivery or the handler's own loop
then stores the right data. Only the limits that the manual states are excused.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from enum import StrEnum

from pymongo.errors import (
    BulkWriteError,
    DuplicateKeyError,
    ExecutionTimeout,
    NetworkTimeout,
    OperationFailure,
    PyMongoError,
)

from saferetry import Settings

_DUPLICATE_KEY = 11000


class Excuse(StrEnum):
    """A limit that the manual states.

    The client does not resend a cursor's `getMore`, `delete_many` or the statements of the user's
    own transaction either. The campaign makes none of them outside a decorated handler.
    """

    # The error shows these.
    BUDGET_SPENT = "the retry budget is spent"
    LOAD_SHEDDING = "the server sheds load"
    UNSAFE_RESEND = "an unsafe resend is declined"
    SLOW_READ = "a read has timed out twice"
    OWN_TIME_LIMIT = "the application's own maxTimeMS has expired"
    # The code that makes the call names these.
    UPDATE_MANY = "update_many is not resent"
    COMMAND = "a command is not resent"
    FIRST_LOGIN = "a client's first login is rejected"


def server_errors(exc: BaseException) -> Iterator[PyMongoError]:
    """Yield the driver's errors in an exception or a group, except those that the data causes."""
    if isinstance(exc, BaseExceptionGroup):
        for each in exc.exceptions:
            yield from server_errors(each)
    elif isinstance(exc, PyMongoError) and not _is_duplicate_key(exc):
        yield exc


def find_excuse(exc: PyMongoError, seconds: float, *, is_decorated: bool) -> Excuse | None:
    """Return why a call may raise this error after so many seconds, or None if it may not."""
    settings = Settings()
    notes = getattr(exc, "__notes__", ())
    if seconds * 1000 >= (settings.handler_retry_ms if is_decorated else settings.retry_ms):
        return Excuse.BUDGET_SPENT
    # The driver also gives this label to a connection that closes during its handshake.
    if isinstance(exc, OperationFailure) and exc.has_error_label("SystemOverloadedError"):
        return Excuse.LOAD_SHEDDING
    if is_decorated:
        return Excuse.OWN_TIME_LIMIT if isinstance(exc, ExecutionTimeout) else None
    if any("It was not retried, because" in note for note in notes):
        return Excuse.UNSAFE_RESEND
    if isinstance(exc, NetworkTimeout) and are_notes_of_a_read(notes):
        return Excuse.SLOW_READ
    return None


def are_notes_of_a_read(notes: Iterable[str]) -> bool:
    """Return whether a read was retried. The note of a write says more, about its effect."""
    return any(re.fullmatch(r"saferetry: retried for [\d.]+ s\.", note) for note in notes)


def _is_duplicate_key(exc: PyMongoError) -> bool:
    if isinstance(exc, BulkWriteError):
        errors = [*exc.details["writeErrors"], *exc.details["writeConcernErrors"]]
        return {error["code"] for error in errors} == {_DUPLICATE_KEY}
    return isinstance(exc, DuplicateKeyError)
