"""What an error says about the write that it ended, outside a transaction."""

from pymongo.errors import (
    BulkWriteError,
    ClientBulkWriteException,
    OperationFailure,
    PyMongoError,
    WriteConcernError,
    WriteError,
)

from saferetry._base.error_codes import (
    OVERLOAD_CODES,
    OVERLOADED_LABEL,
    RETRYABLE_LABEL,
    Code,
    Fault,
    classify,
    code_of,
)
from saferetry._client.driver.bulk import Bulk, write_errors_in
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.types import Document

_EFFECT_COUNTERS = ("nInserted", "nUpserted", "nModified", "nRemoved", "nDeleted")
# A mongod checks for these before it runs a command, but a mongos may have reached other shards.
_CHECKED_FIRST = {Code.NOT_WRITABLE_PRIMARY, Code.NOT_PRIMARY_NO_SECONDARY_OK, Code.KEY_NOT_FOUND}

# Transient, but somebody has asked for the operation to end, or its `txnNumber` is superseded.
_FINAL_CODES = {
    Code.MAX_TIME_MS_EXPIRED,
    Code.WRITE_CONCERN_TIMEOUT,
    Code.INTERRUPTED,
    Code.TRANSACTION_TOO_OLD,
}


def was_rejected(reply: Document) -> bool:
    """Return whether the labels of a reply state that the command was not executed."""
    labels = reply.get("errorLabels", ())
    return "NoWritesPerformed" in labels or (
        OVERLOADED_LABEL in labels and RETRYABLE_LABEL in labels
    )


def is_load_shedding(reply: Document) -> bool:
    """Return whether a reply has errors, all of which say that a server or shard is overloaded."""
    codes = [error.code for error in write_errors_in(reply)] or [reply.get("code")]
    is_overloaded = OVERLOADED_LABEL in reply.get("errorLabels", ())
    return "writeConcernError" not in reply and (is_overloaded or OVERLOAD_CODES.issuperset(codes))


def has_written(bulk: Bulk) -> bool:
    """Return whether the replies to a bulk write have reported any change so far."""
    return bool(bulk.result["writeConcernErrors"]) or any(map(bulk.result.get, _EFFECT_COUNTERS))


def reports_no_change(reply: Document, connection: Connection) -> bool:
    """Return whether a write command was rejected, or counts no change and blames only the data."""
    if reply.get("nModified") or "writeConcernError" in reply:
        return False
    if not reply.get("ok"):
        error = OperationFailure(reply.get("errmsg", ""), reply.get("code"), reply)
        return not leaves_outcome_unknown(error, is_mongos=connection.is_mongos, was_resent=False)
    # For an update `n` counts the matches, and otherwise the changes.
    counters = (*_EFFECT_COUNTERS, "upserted") if "nModified" in reply else ("n",)
    has_more_results = bool(reply.get("cursor", {}).get("id"))
    return not (
        any(map(reply.get, counters))
        or has_more_results
        or any(classify(error).is_infrastructure for error in write_errors_in(reply))
    )


def is_shard_failure(exc: PyMongoError) -> bool:
    """Return whether an error from mongos is worth a retry. It does not label those of shards."""
    return classify(exc) is Fault.TRANSIENT and code_of(exc) not in _FINAL_CODES


def leaves_outcome_unknown(exc: PyMongoError, *, is_mongos: bool, was_resent: bool) -> bool:
    """Return whether a write may have taken effect despite an error; True unless it is known.

    A multi-document statement can also be partly applied when its data causes the error.

    Args:
        exc: the error.
        is_mongos: whether it came through mongos, where other shards may have succeeded.
        was_resent: whether an earlier send of the command may have been executed.
    """
    details = getattr(exc, "details", None) or {}
    code = code_of(exc)
    if code is None or isinstance(exc, WriteConcernError) or details.get("error"):
        return True
    if isinstance(exc, WriteError | BulkWriteError | ClientBulkWriteException):
        return classify(exc).is_infrastructure
    if was_rejected(details) or code == Code.UNAUTHORIZED:
        return was_resent
    if code in _CHECKED_FIRST:
        return was_resent or is_mongos
    is_unnamed = details.get("codeName", "Location").startswith("Location")
    return classify(exc).is_infrastructure or is_unnamed
