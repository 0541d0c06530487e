"""Keeps a record's list of writes, and decides which of them may be repeated."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from pymongo.errors import BulkWriteError, PyMongoError, WriteError

from saferetry._base.error_codes import classify, code_of
from saferetry._base.proof import NO_CONNECTION, withdraw_proof
from saferetry._base.steps import Steps
from saferetry._compat import decisions
from saferetry._compat.budget import sleep
from saferetry._compat.calls import DEFINITIONS, MULTI_WRITES, SINGLE_WRITES, Call
from saferetry._compat.clients import is_ours
from saferetry._compat.errors import retry_refused
from saferetry._compat.records import Record, Write
from saferetry._compat.reports import CallReport, Outcome, WriteView
from saferetry._compat.settings import settings_of
from saferetry._driver.binding import current_transaction
from saferetry._retry.guard.repeatable import is_repeatable
from saferetry.errors import RetryRefusedError


def track(call: Call, record: Record) -> Steps[Any]:
    """Make a call, and list it in the record if it may write."""
    if not call.may_write:
        return (yield call.send)
    record.check_held()
    session = call.kwargs.get("session")
    write = Write(
        WriteView(call.method, call.namespace, Outcome.UNKNOWN, calls=1, sends=1),
        is_repeatable=is_repeatable.get(),
        is_in_transaction=(is_ours(call.client) and current_transaction.get() is not None)
        or getattr(session, "in_transaction", False),
    )
    if not (write.is_repeatable or write.is_in_transaction):
        _refuse_repetition(call, record)
    record.log.append(write)
    try:
        result = yield from _send(call, record, write)
    except BaseException as exc:
        _settle(write, call, _outcome_of(call, exc), code_of(exc))
        if isinstance(exc, PyMongoError):
            decision = "attempts" if call.is_retryable else "refused"
            report = CallReport(write.view, (), decision if classify(exc).may_pass else "final", 0)
            vars(exc).update(saferetry=report)
        elif isinstance(exc, RetryRefusedError):
            exc.writes = record.writes
        raise
    is_acknowledged = call.owner.write_concern.acknowledged
    _settle(write, call, Outcome.APPLIED if is_acknowledged else Outcome.UNVERIFIABLE, None)
    return result


def _refuse_repetition(call: Call, record: Record) -> None:
    """Refuse what 0.1 took for a retry. It may be one, or a second write that must not be lost."""
    previous = record.log[-1].arguments if record.log else None
    if previous is not None and previous == call.describe_arguments():
        reason = "an equal write has just ended with an unknown outcome"
        decisions.report("refused", str(call), reason)
        raise retry_refused(str(call), reason, record.writes)


def _send(call: Call, record: Record, write: Write) -> Steps[Any]:
    if write.is_in_transaction or not is_ours(call.client):
        return (yield call.send)
    if write.is_repeatable and call.method in MULTI_WRITES + DEFINITIONS:
        return (yield from _send_repeatedly(call, record))
    if record.derived_ids is not None:
        return (yield from record.derived_ids.send(call))
    return (yield call.send)


def _send_repeatedly(call: Call, record: Record) -> Steps[Any]:
    settings = settings_of(call.client)
    while True:
        try:
            return (yield call.send)
        except PyMongoError as exc:
            if call.attempts > 1:  # this operation knows nothing of the earlier ones
                withdraw_proof(exc)
            wait = settings.delay(call.attempts)
            is_spent = call.attempts >= settings.max_attempts or wait >= record.remaining()
            if is_spent or settings.disabled or not classify(exc).may_pass:
                raise
        decisions.report("resent", str(call), wait=wait)
        yield sleep(wait)
        record.check_held()
        call.attempts += 1


def _outcome_of(call: Call, exc: BaseException) -> Outcome:
    notes = getattr(exc, "__notes__", ())
    is_whole = call.method in SINGLE_WRITES or call.attempts == 1
    if is_whole and any(note.startswith(NO_CONNECTION) for note in notes):
        return Outcome.NOT_SENT
    if classify(exc).is_infrastructure:
        return Outcome.UNKNOWN
    if isinstance(exc, BulkWriteError) and call.is_retryable:
        return Outcome.APPLIED  # in part, as the error lists
    is_rejection = isinstance(exc, WriteError) and call.method in SINGLE_WRITES and not notes
    return Outcome.NOT_APPLIED if is_rejection else Outcome.UNKNOWN


def _settle(write: Write, call: Call, outcome: Outcome, code: int | None) -> None:
    sends = 0 if outcome is Outcome.NOT_SENT else call.attempts
    write.view = replace(
        write.view, outcome=outcome, calls=call.attempts, sends=sends, error_code=code
    )
    if outcome is Outcome.UNKNOWN and is_ours(call.client):
        write.arguments = call.describe_arguments()
