"""What `PostponeCall` accepts, and how long a wait it reads from that."""

import datetime as dt
import math
import pickle

import pytest

from saferetry._base import clock
from saferetry._worker.outbox.calls.instructions import instruction_in, seconds_to_wait
from saferetry.errors import ParkCall, PostponeCall

pytestmark = pytest.mark.extended

NOW = dt.datetime(2027, 1, 5, 12, tzinfo=dt.UTC)


@pytest.fixture(autouse=True)
def fixed_date(monkeypatch):
    monkeypatch.setattr(clock, "since_epoch", NOW.timestamp)


@pytest.mark.parametrize(
    "value",
    [
        90,
        90.0,
        dt.timedelta(minutes=1.5),
        "90",
        " 90.0\r\n",
        "90, 90",
        "30, 90, soon",
        "Tue, 05 Jan 2027 12:01:00 GMT, Tuesday, 05-Jan-27 12:01:30 GMT",
        "Tue, 05 Jan 2027 12:01:00 GMT, 90",
        "Tue, 05 Jan 2027 12:01:30 GMT",
        "Tuesday, 05-Jan-27 12:01:30 GMT",
        "Tue Jan  5 12:01:30 2027",
        "Tue, 05 Jan 2027 13:01:30 +0100",
    ],
)
def test_each_form_gives_the_same_wait(value):
    assert seconds_to_wait(PostponeCall(value)) == 90


@pytest.mark.parametrize(
    "value",
    [
        None,
        "",
        "soon",
        "inf",
        "1,5",
        "-5",
        -5,
        math.nan,
        dt.timedelta(seconds=-5),
        "Tue, 05 Jan 2027 11:00:00 GMT",
        "Tue, 45 Jan 2027 12:01:30 GMT",
        "Tue, 05 Jan 99999999999999999999 12:01:30 GMT",
    ],
)
def test_a_missing_unreadable_or_past_value_asks_for_no_wait(value):
    assert seconds_to_wait(PostponeCall(value)) == 0


@pytest.mark.parametrize(
    "value", [math.inf, "9" * 5_000, dt.timedelta.max], ids=lambda value: type(value).__name__
)
def test_an_endless_wait_still_fits_a_date(value):
    wait = dt.timedelta(seconds=seconds_to_wait(PostponeCall(value)))
    assert (NOW + wait).year > 3_000


@pytest.mark.parametrize(
    "value", [NOW, b"90", {"Retry-After": "90"}], ids=lambda value: type(value).__name__
)
def test_another_type_is_refused(value):
    with pytest.raises(TypeError, match=f"seconds, a timedelta or .* not {type(value).__name__}"):
        PostponeCall(value)


def test_a_postponement_can_come_from_another_process():
    error = pickle.loads(pickle.dumps(PostponeCall(retry_after="90")))  # noqa: S301 - its own data
    assert error.retry_after == "90"


def test_nested_groups_are_searched():
    longest = PostponeCall("Tue, 05 Jan 2027 13:00:00 GMT")
    inner = ExceptionGroup("inner", [ParkCall(), longest])
    assert instruction_in(ExceptionGroup("outer", [PostponeCall(60), inner])) is longest
    undecided = ExceptionGroup("inner", [ParkCall(), OSError()])
    assert instruction_in(ExceptionGroup("outer", [ParkCall(), undecided])) is None
