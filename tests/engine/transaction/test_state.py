"""The state table of a handler's transaction."""

import pytest

from saferetry._engine.transaction.state import (
    AbortReason,
    AttemptAborted,
    Lifecycle,
    State,
    Trigger,
)

EXPECTED = """
state       doom        interrupt   commit      finish     abort
active      doomed      active      committing  committed  aborted
doomed      doomed      draining    -           -          aborted
draining    draining    draining    -           -          aborted
committing  committing  committing  -           committed  aborted
committed   committed   committed   -           -          committed
aborted     aborted     aborted     -           -          aborted
"""
HEADER, *ROWS = (line.split() for line in EXPECTED.strip().splitlines())
TABLE = {row[0]: dict(zip(HEADER, row, strict=True)) for row in ROWS}


@pytest.mark.parametrize("trigger", Trigger)
@pytest.mark.parametrize("state", State)
def test_transition(state, trigger):
    lifecycle = Lifecycle()
    lifecycle.state = state
    expected = TABLE[state][trigger]
    if expected == "-":
        with pytest.raises(RuntimeError, match=f"cannot {trigger}"):
            lifecycle.apply(trigger)
        assert lifecycle.state is state
    else:
        lifecycle.apply(trigger)
        assert lifecycle.state == expected


def test_first_abort_reason_is_kept():
    lifecycle = Lifecycle()
    first = ValueError()
    lifecycle.doom(first, retry=True)
    lifecycle.doom(KeyError(), retry=False)
    assert lifecycle.abort_reason == AbortReason(first, retry=True)


def test_handler_that_swallows_the_abort_continues_but_cannot_commit():
    lifecycle = Lifecycle()
    lifecycle.doom(ValueError(), retry=True)
    with pytest.raises(AttemptAborted):
        lifecycle.interrupt_if_doomed()
    lifecycle.interrupt_if_doomed()
    with pytest.raises(AttemptAborted):
        lifecycle.begin_commit()
    lifecycle.end_without_commit(succeeded=True)
    assert lifecycle.state is State.ABORTED


def test_failed_replay_interrupts_the_commit():
    lifecycle = Lifecycle()
    lifecycle.begin_commit()
    lifecycle.doom(ValueError(), retry=True)
    with pytest.raises(AttemptAborted):
        lifecycle.interrupt_if_doomed()
