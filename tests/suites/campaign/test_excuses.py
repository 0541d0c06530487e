"""The campaign notices a call that raises with budget left, and excuses only the stated limits."""

import pytest
from pymongo.errors import (
    AutoReconnect,
    BulkWriteError,
    DuplicateKeyError,
    ExecutionTimeout,
    NetworkTimeout,
    OperationFailure,
)

from tests.suites.campaign.excuses import Excuse, find_excuse, server_errors
from tests.suites.campaign.jobs import Event, Job, WorkerLog
from tests.suites.campaign.oracle import Report, check_excuses

OVERLOADED = {"errorLabels": ["SystemOverloadedError"]}
READ_NOTE = "saferetry: retried for 2.0 s."
WRITE_NOTE = "saferetry: retried for 2.0 s as a retryable write: it took effect once or not at all."


def noted(error, note):
    error.add_note(note)
    return error


@pytest.mark.parametrize(
    ("error", "seconds", "is_decorated", "excuse"),
    [
        (OperationFailure("no keys", 211), 5, False, None),
        (OperationFailure("no keys", 211), 25, False, Excuse.BUDGET_SPENT),
        (OperationFailure("no keys", 211), 25, True, None),
        (OperationFailure("no keys", 211), 35, True, Excuse.BUDGET_SPENT),
        (OperationFailure("busy", 462, OVERLOADED), 1, True, Excuse.LOAD_SHEDDING),
        (AutoReconnect("closed", OVERLOADED), 1, False, None),
        (noted(NetworkTimeout(), READ_NOTE), 2, False, Excuse.SLOW_READ),
        (noted(NetworkTimeout(), READ_NOTE), 2, True, None),
        (noted(NetworkTimeout(), WRITE_NOTE), 2, False, None),
        (noted(AutoReconnect(), "It was not retried."), 1, False, None),
        (noted(AutoReconnect(), "It was not retried, because"), 1, False, Excuse.UNSAFE_RESEND),
        (ExecutionTimeout("slow", 50), 1, True, Excuse.OWN_TIME_LIMIT),
    ],
)
def test_only_a_stated_limit_is_an_excuse(error, seconds, is_decorated, excuse):
    assert find_excuse(error, seconds, is_decorated=is_decorated) is excuse


def test_a_servers_error_is_found_among_those_of_the_application():
    duplicate = {"writeErrors": [{"code": 11000}], "writeConcernErrors": []}
    outage = BulkWriteError({**duplicate, "writeConcernErrors": [{"code": 91}]})
    own = [ValueError(), DuplicateKeyError("", 11000), BulkWriteError(duplicate)]
    assert list(server_errors(ExceptionGroup("", [*own, outage]))) == [outage]


def test_an_error_without_an_excuse_fails_a_case_that_later_returns(tmp_path):
    job = Job(
        seed=1,
        focus="",
        variant="saferetry",
        uri="",
        has_failovers=True,
        is_sharded=False,
        other_cluster_uri="",
        folder=str(tmp_path),
        start=0,
        stop=2,
    )
    job.log_path.touch()
    log = WorkerLog(job.log_path)
    with log._file:
        for case, excuse in enumerate([Excuse.UPDATE_MANY, None]):
            log.write(Event.GAVE_UP, case, excuse, "an error")
            log.write(Event.RETURNED, case, None)
    report = Report()
    check_excuses(job, report)
    assert list(report.failed_cases) == [1]
    assert report.excused == {Excuse.UPDATE_MANY: 1}
