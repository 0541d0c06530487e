"""Events reach those who listen, errors reach other processes, waits differ."""

from __future__ import annotations

import logging
import pickle
import random

import pytest
from pymongo.errors import OperationFailure, PyMongoError

from saferetry import errors, events
from saferetry._steps import jittered


def tell(kind: events.Kind = "gave_up") -> None:
    events.tell(kind, app=None, handler="insert", seconds=1.5, exc=OperationFailure("secret", 18))


def test_an_event_holds_type_and_code_and_no_text(caplog: pytest.LogCaptureFixture) -> None:
    seen: list[events.Event] = []
    stop = events.listen(seen.append)
    tell()
    stop()
    tell()
    assert seen == [
        events.Event(
            kind="gave_up", handler="insert", seconds=1.5, code=18, error="OperationFailure"
        )
    ]
    assert "secret" not in caplog.text


def test_a_listener_that_fails_changes_nothing(caplog: pytest.LogCaptureFixture) -> None:
    seen: list[events.Event] = []
    stops = [events.listen(lambda _event: 1 / 0), events.listen(seen.append)]
    tell()
    for stop in stops:
        stop()
    assert len(seen) == 1
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize(
    ("kind", "level"), [("gave_up", "WARNING"), ("resent", "INFO"), ("done", "DEBUG")]
)
def test_the_log_has_a_line_for_each_event(
    caplog: pytest.LogCaptureFixture, kind: events.Kind, level: str
) -> None:
    with caplog.at_level(logging.DEBUG, "saferetry"):
        tell(kind)
    assert [record.levelname for record in caplog.records] == [level]


@pytest.mark.parametrize("kind", [kind for kind in vars(errors).values() if isinstance(kind, type)])
def test_an_error_can_be_pickled_and_is_nothing_that_handlers_catch(kind: type[Exception]) -> None:
    error = pickle.loads(pickle.dumps(kind("what to do")))  # noqa: S301 - our own
    assert (type(error), str(error)) == (kind, "what to do")
    assert isinstance(error, errors.SafeRetryError)
    assert not isinstance(error, ValueError | PyMongoError)


def test_R49_waits_grow_and_differ_from_client_to_client() -> None:
    random.seed(49)
    waits = [[jittered(attempt, 0.1, 1.0) for attempt in range(1, 9)] for _client in range(1_000)]
    for attempt, column in enumerate(zip(*waits, strict=True)):
        longest = min(0.1 * 2**attempt, 1.0)
        assert 0.95 * longest < max(column) <= longest
        assert min(column) < 0.05 * longest
