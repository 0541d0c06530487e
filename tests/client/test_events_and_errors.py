"""Event listeners and logging, the error classes, and jittered backoff."""

from __future__ import annotations

import logging
import pickle
import random

import pytest
from pymongo.errors import OperationFailure, PyMongoError

from saferetry import errors, events
from saferetry._base import backoff


def emit_event(kind: events.Kind = "gave_up") -> None:
    events.emit(kind, app=None, handler="insert", seconds=1.5, exc=OperationFailure("secret", 18))


def test_event_has_the_error_type_and_code_but_not_its_message(
    caplog: pytest.LogCaptureFixture,
) -> None:
    seen: list[events.Event] = []
    stop = events.listen(seen.append)
    emit_event()
    stop()
    emit_event()
    assert seen == [
        events.Event(
            kind="gave_up", handler="insert", seconds=1.5, code=18, error="OperationFailure"
        )
    ]
    assert "secret" not in caplog.text


def test_failing_listener_is_logged_and_does_not_affect_others(
    caplog: pytest.LogCaptureFixture,
) -> None:
    seen: list[events.Event] = []
    stops = [events.listen(lambda _event: 1 / 0), events.listen(seen.append)]
    emit_event()
    for stop in stops:
        stop()
    assert len(seen) == 1
    assert "ZeroDivisionError" in caplog.text


@pytest.mark.parametrize(
    ("kind", "level"), [("gave_up", "WARNING"), ("resent", "INFO"), ("done", "DEBUG")]
)
def test_event_is_logged_at_the_level_of_its_kind(
    caplog: pytest.LogCaptureFixture, kind: events.Kind, level: str
) -> None:
    with caplog.at_level(logging.DEBUG, "saferetry"):
        emit_event(kind)
    assert [record.levelname for record in caplog.records] == [level]


@pytest.mark.parametrize(
    "kind",
    [
        kind
        for kind in vars(errors).values()
        if isinstance(kind, type) and kind.__module__ == errors.__name__
        if kind not in (errors.ParkCall, errors.PostponeCall)  # which the application raises
    ],
)
def test_error_is_picklable_and_is_neither_a_pymongo_error_nor_a_value_error(
    kind: type[Exception],
) -> None:
    error = pickle.loads(pickle.dumps(kind("what to do")))  # noqa: S301 - trusted data
    assert (type(error), str(error)) == (kind, "what to do")
    assert isinstance(error, errors.SafeRetryError)
    assert not isinstance(error, ValueError | PyMongoError)


def test_backoff_grows_exponentially_with_full_jitter() -> None:
    random.seed(49)
    attempts = range(1, 9)
    delays = [[*map(backoff.OPERATION.after, attempts)] for _client in range(1_000)]
    for attempt, column in enumerate(zip(*delays, strict=True)):
        cap = min(0.1 * 2**attempt, 1.0)
        assert 0.95 * cap < max(column) <= cap
        assert min(column) < 0.05 * cap
