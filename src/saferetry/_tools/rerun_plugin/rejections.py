"""Tells the writes that a rollback has undone from those that the server had rejected."""

from collections import Counter

from pymongo.errors import BulkWriteError, WriteError

from saferetry._tools.rerun_plugin.findings import Write
from saferetry._tools.rerun_plugin.lines import LineFinder

_BULK_TOTALS = ("nInserted", "nUpserted", "nMatched", "nRemoved")


def without_rejected(
    writes: Counter[Write], lines: LineFinder, error: BaseException, unrelated: BaseException | None
) -> list[Write]:
    """Leave out the write whose rejection has led to an error, unless its line has made others.

    Args:
        writes: those that the handler has sent.
        lines: finds the handler's lines.
        error: what the handler has raised.
        unrelated: the error that the handler's caller was already handling.
    """
    sent = Counter(write.line for write in writes.elements())
    rejected = _rejected_line(lines, error, unrelated)
    return [write for write in writes if write.line != rejected or sent[write.line] > 1]


def _rejected_line(
    lines: LineFinder, error: BaseException | None, unrelated: BaseException | None
) -> str | None:
    seen = {id(unrelated)}
    line = lines.definition
    while error is not None and id(error) not in seen:
        seen.add(id(error))
        # An error that an ODM has caught has no line of the application, but its replacement has.
        if (origin := lines.origin_of(error)) != lines.definition:
            line = origin
        if _has_stored_nothing(error):
            return line
        error = error.__cause__ or error.__context__  # also after `raise ... from None`
    return None


def _has_stored_nothing(error: BaseException) -> bool:
    if isinstance(error, BulkWriteError):
        return not any(map(error.details.get, _BULK_TOTALS))
    return isinstance(error, WriteError)
