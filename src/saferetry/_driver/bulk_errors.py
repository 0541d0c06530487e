"""Converts between the results of bulk writes, their exceptions and the errors inside them."""

from __future__ import annotations

from operator import itemgetter

from pymongo.errors import BulkWriteError, ClientBulkWriteException, PyMongoError, WriteError

from saferetry._driver.bulk import Bulk, ClientBulk
from saferetry._driver.types import Document


def unwrap(exc: PyMongoError) -> PyMongoError:
    """Return the error that has interrupted a client's bulk write, or else the argument."""
    if isinstance(exc, ClientBulkWriteException) and isinstance(exc.error, PyMongoError):
        return exc.error
    return exc


def wrap(exc: PyMongoError, bulk: Bulk | None) -> PyMongoError:
    """Return an error as the driver raises it for a command of this bulk write."""
    if not isinstance(bulk, ClientBulk) or isinstance(exc, ClientBulkWriteException):
        return exc
    bulk.result["error"] = exc
    wrapper = _exception_for(bulk)
    wrapper.__cause__ = exc
    return wrapper


def deferred_error(bulk: Bulk) -> PyMongoError | None:
    """Return the exception that the driver is about to raise for a finished bulk write, if any."""
    result = bulk.result
    if result["writeErrors"] or result["writeConcernErrors"] or result.get("error"):
        return _exception_for(bulk)
    return None


def write_errors_in(reply: Document) -> list[WriteError]:
    """Return the write errors in the reply to a write command, including `bulkWrite`."""
    errors = reply.get("writeErrors", ())
    if reply.get("nErrors"):
        errors = [result for result in reply["cursor"]["firstBatch"] if not result["ok"]]
    return [WriteError(error.get("errmsg", ""), error.get("code"), error) for error in errors]


def _exception_for(bulk: Bulk) -> PyMongoError:
    result = bulk.result
    if isinstance(bulk, ClientBulk):
        result["writeErrors"].sort(key=itemgetter("idx"))
        return ClientBulkWriteException(result, bulk._raw.verbose_results)
    result["writeErrors"].sort(key=itemgetter("index"))
    return BulkWriteError(result)
