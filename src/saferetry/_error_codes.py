"""Server error codes and labels, and the classification of errors as transient or permanent."""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum

from pymongo.errors import ConnectionFailure, InvalidOperation, PyMongoError

RETRYABLE_WRITE_LABEL = "RetryableWriteError"
TRANSIENT_TRANSACTION_LABEL = "TransientTransactionError"
UNKNOWN_COMMIT_LABEL = "UnknownTransactionCommitResult"
OVERLOADED_LABEL = "SystemOverloadedError"


class Code(IntEnum):
    """Error codes, named as in the server's `error_codes.yml`."""

    FAILED_TO_PARSE = 9
    AUTHENTICATION_FAILED = 18
    LOCK_TIMEOUT = 24
    CURSOR_NOT_FOUND = 43
    MAX_TIME_MS_EXPIRED = 50
    SHUTDOWN_IN_PROGRESS = 91
    WRITE_CONFLICT = 112
    CONFLICTING_OPERATION_IN_PROGRESS = 117
    PRIMARY_STEPPED_DOWN = 189
    TRANSACTION_TOO_OLD = 225
    CURSOR_KILLED = 237
    NO_SUCH_TRANSACTION = 251
    TRANSACTION_TOO_LARGE = 257
    OPERATION_NOT_SUPPORTED_IN_TRANSACTION = 263
    TEMPORARILY_UNAVAILABLE = 365
    TRANSACTION_TOO_LARGE_FOR_CACHE = 388
    ADMISSION_QUEUE_OVERFLOW = 433
    RATE_LIMIT_EXCEEDED = 449
    POOLED_CONNECTION_ACQUISITION_REJECTED = 450
    INGRESS_REQUEST_RATE_LIMIT_EXCEEDED = 462
    TOO_MANY_OPEN_TRANSACTIONS = 509
    NOT_WRITABLE_PRIMARY = 10107
    INTERRUPTED_AT_SHUTDOWN = 11600
    INTERRUPTED = 11601
    INTERRUPTED_DUE_TO_REPL_STATE_CHANGE = 11602
    NOT_PRIMARY_NO_SECONDARY_OK = 13435
    NOT_PRIMARY_OR_SECONDARY = 13436

    # These two have no name in that file.
    ATLAS_ERROR = 8000
    TRANSACTION_ALREADY_STARTED = 50911


# Transient if the same credentials worked before: a server that is starting rejects them.
AUTHENTICATION_CODES = frozenset({Code.AUTHENTICATION_FAILED, Code.ATLAS_ERROR})

OVERLOAD_CODES = frozenset(
    {Code.INGRESS_REQUEST_RATE_LIMIT_EXCEEDED, Code.TOO_MANY_OPEN_TRANSACTIONS}
)

# Newer servers and mongos return some of these without an error label.
_TRANSIENT_CODES = OVERLOAD_CODES | {
    Code.LOCK_TIMEOUT,
    Code.CURSOR_NOT_FOUND,
    Code.MAX_TIME_MS_EXPIRED,
    Code.SHUTDOWN_IN_PROGRESS,
    Code.WRITE_CONFLICT,
    Code.CONFLICTING_OPERATION_IN_PROGRESS,
    Code.PRIMARY_STEPPED_DOWN,
    Code.TRANSACTION_TOO_OLD,
    Code.CURSOR_KILLED,
    Code.NO_SUCH_TRANSACTION,
    Code.TEMPORARILY_UNAVAILABLE,
    Code.ADMISSION_QUEUE_OVERFLOW,
    Code.RATE_LIMIT_EXCEEDED,
    Code.POOLED_CONNECTION_ACQUISITION_REJECTED,
    Code.NOT_WRITABLE_PRIMARY,
    Code.INTERRUPTED_AT_SHUTDOWN,
    Code.INTERRUPTED,
    Code.INTERRUPTED_DUE_TO_REPL_STATE_CHANGE,
    Code.NOT_PRIMARY_NO_SECONDARY_OK,
    Code.NOT_PRIMARY_OR_SECONDARY,
    Code.TRANSACTION_ALREADY_STARTED,
}

# Errors that the same operation would not get outside a transaction, with the remedy for each.
_TOO_LARGE = "this is too large for one transaction: do less in one call."
TRANSACTION_LIMITS: Mapping[int | None, str] = {
    Code.OPERATION_NOT_SUPPORTED_IN_TRANSACTION: (
        "a transaction does not support this operation: run it before or after the handler."
    ),
    Code.TRANSACTION_TOO_LARGE: _TOO_LARGE,
    Code.TRANSACTION_TOO_LARGE_FOR_CACHE: _TOO_LARGE,
}


def is_transient(exc: BaseException | None, *, has_authenticated: bool = False) -> bool:
    """Return whether a later attempt may succeed where this error occurred.

    Args:
        exc: the error.
        has_authenticated: whether the client's credentials have been accepted before.
    """
    if not isinstance(exc, PyMongoError) or isinstance(exc, InvalidOperation):  # a closed client
        return False
    if isinstance(exc, ConnectionFailure):
        return True
    if exc.has_error_label(TRANSIENT_TRANSACTION_LABEL) or exc.has_error_label(OVERLOADED_LABEL):
        return True
    code = code_of(exc)
    return code in _TRANSIENT_CODES or (has_authenticated and code in AUTHENTICATION_CODES)


def code_of(exc: BaseException | None) -> int | None:
    """Return the server's code for an error; for a bulk write, that of its first write error."""
    details = getattr(exc, "details", None)
    if not isinstance(details, Mapping):
        details = {}
    code: int | None = getattr(exc, "code", None) or details.get("code")
    if write_errors := details.get("writeErrors"):
        code = write_errors[0].get("code")
    return code
