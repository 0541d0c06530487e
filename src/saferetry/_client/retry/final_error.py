"""The error with which the retry loop gives up, and its note on what is known about the write."""

from pymongo.errors import (
    BulkWriteError,
    ClientBulkWriteException,
    ConnectionFailure,
    PyMongoError,
)

from saferetry._base.proof import NO_CONNECTION, NOTHING_SENT
from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import wrap
from saferetry._client.driver.changed_nothing import has_changed_nothing
from saferetry._client.driver.resend import UnsafeResendError
from saferetry._client.retry.outcome import has_written, leaves_outcome_unknown
from saferetry._client.retry.sends import SendControl

_UNKNOWN_OUTCOME = "saferetry: this write may have taken effect in part or whole."


def final_error(exc: PyMongoError, sends: SendControl) -> Steps[PyMongoError]:
    """Return an error in the type that the caller expects, with a note on the outcome."""
    error = exc if sends.txn_number is None else wrap(exc, sends.operation.bulk)
    if isinstance(exc, ConnectionFailure) and sends.is_safe_to_resend:
        error.add_note(_describe_retries(sends))
    elif (yield from _is_outcome_unknown(exc, sends)):
        retries = "" if sends.is_safe_to_resend else " It was not retried."
        error.add_note(_UNKNOWN_OUTCOME + retries)
    return error


def error_without_resend(
    exc: PyMongoError, sends: SendControl, reason: UnsafeResendError
) -> PyMongoError:
    """Return the error that a resend was meant to overcome, with the reason why it was unsafe."""
    error = wrap(exc, sends.operation.bulk)
    error.add_note(f"{_UNKNOWN_OUTCOME} It was not retried, because {reason}.")
    return error


def _is_outcome_unknown(exc: PyMongoError, sends: SendControl) -> Steps[bool]:
    """Return whether a write may have had an effect that its error does not list."""
    if sends.operation.is_read or sends.txn_number is None:
        return False
    was_resent = sends.may_have_run_before(exc)
    if leaves_outcome_unknown(exc, is_mongos=sends.is_mongos, was_resent=was_resent):
        return True
    if sends.guard and (yield from sends.guard.examine_failure(exc)):
        return True
    bulk = sends.operation.bulk
    lists_results = isinstance(exc, BulkWriteError | ClientBulkWriteException)
    return bulk is not None and has_written(bulk) and not lists_results


def _describe_retries(sends: SendControl) -> str:
    operation = sends.operation
    seconds = sends.budget.elapsed
    if not operation.has_had_connection:
        conclusion = NOTHING_SENT if has_changed_nothing(operation) else "."
        return f"{NO_CONNECTION} for {seconds:.1f} s{conclusion}"
    if operation.is_read or sends.txn_number is None:
        return f"saferetry: retried for {seconds:.1f} s."
    subject = "it" if operation.bulk is None else "each operation"
    return (
        f"saferetry: retried for {seconds:.1f} s as a retryable write: "
        f"{subject} took effect once or not at all."
    )
