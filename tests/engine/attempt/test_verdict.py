"""What follows an unsuccessful attempt, for calls and messages alike. No server is needed."""

import pytest
from pymongo.errors import AutoReconnect, DuplicateKeyError, OperationFailure, PyMongoError

from saferetry._engine.attempt.model import Failed, Retry, Unavailable
from saferetry._engine.attempt.verdict import Verdict, decide

DISK_FULL = OperationFailure("", 14031)
LOGIN_REJECTED = OperationFailure("", 18)
SHED = OperationFailure("", 462, {"errorLabels": ["SystemOverloadedError", "RetryableError"]})


def wrapping(cause):
    error = ValueError()
    error.__context__ = cause
    return error


@pytest.mark.parametrize(
    ("outcome", "retry_on", "verdict"),
    [
        (Failed(ValueError()), (), Verdict.FAIL),
        (Failed(ValueError()), (LookupError,), Verdict.FAIL),
        (Failed(KeyError()), (LookupError,), Verdict.RETRY),
        (Failed(DuplicateKeyError("", 11000)), (), Verdict.FAIL),
        (Failed(wrapping(AutoReconnect())), (), Verdict.POSTPONE),
        (Failed(wrapping(AutoReconnect())), (ValueError,), Verdict.RETRY),
        (Failed(wrapping(DISK_FULL)), (), Verdict.BLOCK),
        (Failed(ExceptionGroup("", [ValueError()])), (), Verdict.FAIL),
        (Failed(ExceptionGroup("", [ValueError(), AutoReconnect()])), (), Verdict.POSTPONE),
        (Failed(BaseExceptionGroup("", [ValueError(), SystemExit()])), (), Verdict.RAISE),
        (Failed(KeyboardInterrupt()), (Exception,), Verdict.RAISE),
        (Retry(AutoReconnect()), (), Verdict.POSTPONE),
        (Retry(DuplicateKeyError("", 11000)), (), Verdict.POSTPONE),
        (Unavailable(SHED), (), Verdict.POSTPONE),
        (Unavailable(LOGIN_REJECTED), (), Verdict.POSTPONE),
        (Unavailable(DISK_FULL), (), Verdict.BLOCK),
        (Unavailable(DISK_FULL), (PyMongoError,), Verdict.RETRY),
        (Unavailable(OSError()), (), Verdict.BLOCK),
    ],
    ids=repr,
)
def test_verdict(outcome, retry_on, verdict):
    assert decide(outcome, retry_on) is verdict


def test_listed_exception_is_judged_like_any_other_once_its_time_is_up():
    assert decide(Failed(ValueError()), (ValueError,), has_time=False) is Verdict.FAIL
    assert decide(Failed(wrapping(DISK_FULL)), (ValueError,), has_time=False) is Verdict.BLOCK


def test_outage_that_the_caller_was_handling_does_not_excuse_the_handler():
    assert decide(Failed(wrapping(DISK_FULL)), callers_error=DISK_FULL) is Verdict.FAIL
