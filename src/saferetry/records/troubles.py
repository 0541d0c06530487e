"""What the errors of a record's operations mean for it."""

from __future__ import annotations

from collections.abc import Mapping
from enum import Enum, auto

from pymongo.errors import ConnectionFailure, InvalidOperation, PyMongoError

from saferetry.client import LOGIN_REFUSED, STOPPED

CONFLICT = 112  # another transaction is at work on the same document
NO_TRANSACTION = 251  # the server has ended it
NOT_IN_TRANSACTIONS = (
    263  # collections and indexes are made outside, time series and capped collections written
)
_TOO_LARGE = "this is too much for one transaction: do less in one call."
OF_TRANSACTIONS: dict[
    int | None, str
] = {  # what only a transaction is refused, whatever it does: what to do
    NOT_IN_TRANSACTIONS: "a transaction cannot do this: do it before or after the record.",
    257: _TOO_LARGE,
    388: _TOO_LARGE,
}
# "Not now": another try may do it. Newer servers and mongos say some of these without a label.
_PASSING = frozenset({
    24, 43, STOPPED, 91, CONFLICT, 117, 189, 225, 237, NO_TRANSACTION, 365, 433, 449, 450, 462, 509, 10107, 11600, 11601, 11602,
    13435, 13436, 50911,
})  # fmt: skip
UNKNOWN = "UnknownTransactionCommitResult"  # label of an error
_PASSING_LABELS = ("TransientTransactionError", "SystemOverloadedError")


class Trouble(Enum):
    """Why a transaction cannot be committed."""

    NONE = auto()
    NOT_NOW = auto()
    ERROR = auto()  # something was refused, or cannot be undone


class End(Enum):
    """What follows from an execution."""

    COMMIT = auto()
    AGAIN = auto()
    RAISED = auto()  # what the handler raised leaves
    FAILED = auto()  # an operation's error leaves, which the handler has swallowed


ENDS = {
    # trouble: (the handler raised, it returned or was left)
    Trouble.NONE: (End.RAISED, End.COMMIT),
    Trouble.NOT_NOW: (End.AGAIN, End.AGAIN),
    Trouble.ERROR: (End.RAISED, End.FAILED),
}


def is_passing(exc: BaseException | None, *, has_worked: bool = False) -> bool:
    """Tell whether an error means "not now"; `has_worked`: this client was logged in before."""
    if not isinstance(exc, PyMongoError) or isinstance(exc, InvalidOperation):  # as after `close`
        return False
    return (
        isinstance(exc, ConnectionFailure)
        or any(map(exc.has_error_label, _PASSING_LABELS))
        or (code := code_of(exc)) in _PASSING
        or (has_worked and code in LOGIN_REFUSED)
    )


def code_of(exc: BaseException | None) -> int | None:
    """Return the server's code of an error, that of the first member for a bulk's."""
    details = getattr(exc, "details", None)
    details = details if isinstance(details, Mapping) else {}
    if errors := details.get("writeErrors"):
        return errors[0].get("code")  # type: ignore[no-any-return]
    return getattr(exc, "code", None) or details.get("code")
