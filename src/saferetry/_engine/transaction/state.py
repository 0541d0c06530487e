"""The states of a handler's transaction and the transitions between them. There is no I/O here.

An abort by the server is not a transition. It marks the statement log for replay, and the attempt
stays active as long as the replies match.
"""

import threading
from collections.abc import Mapping
from dataclasses import dataclass
from enum import StrEnum, auto


class AttemptAborted(BaseException):
    """Unwinds a handler whose transaction can no longer commit.

    It is not an `Exception`, or a retry loop inside the handler would never end.
    """


class State(StrEnum):
    """The state of a transaction. The comments say what happens to a new operation."""

    ACTIVE = auto()  # is sent
    DOOMED = auto()  # raises `AttemptAborted`
    DRAINING = auto()  # is sent but never committed, so a handler that swallowed the abort can end
    COMMITTING = auto()  # waits for the outcome
    COMMITTED = auto()  # runs outside the transaction
    ABORTED = auto()  # runs outside the transaction if it is a read, and is otherwise refused


class Trigger(StrEnum):
    """What changes the state of a transaction."""

    DOOM = auto()  # the attempt can be neither committed nor replayed
    INTERRUPT = auto()  # `AttemptAborted` is raised in a doomed handler, which happens only once
    COMMIT = auto()
    FINISH = auto()  # the commit has succeeded, or there was nothing to commit
    ABORT = auto()


# A transition that is not listed is a programming error.
TRANSITIONS: Mapping[State, Mapping[Trigger, State]] = {
    State.ACTIVE: {
        Trigger.DOOM: State.DOOMED,
        Trigger.INTERRUPT: State.ACTIVE,
        Trigger.COMMIT: State.COMMITTING,
        Trigger.FINISH: State.COMMITTED,  # nothing was written
        Trigger.ABORT: State.ABORTED,
    },
    State.DOOMED: {
        Trigger.DOOM: State.DOOMED,
        Trigger.INTERRUPT: State.DRAINING,
        Trigger.ABORT: State.ABORTED,
    },
    State.DRAINING: {
        Trigger.DOOM: State.DRAINING,
        Trigger.INTERRUPT: State.DRAINING,
        Trigger.ABORT: State.ABORTED,
    },
    State.COMMITTING: {
        Trigger.DOOM: State.COMMITTING,  # a replay can still fail
        Trigger.INTERRUPT: State.COMMITTING,
        Trigger.FINISH: State.COMMITTED,
        Trigger.ABORT: State.ABORTED,
    },
    State.COMMITTED: {
        Trigger.DOOM: State.COMMITTED,
        Trigger.INTERRUPT: State.COMMITTED,
        Trigger.ABORT: State.COMMITTED,
    },
    State.ABORTED: {
        Trigger.DOOM: State.ABORTED,
        Trigger.INTERRUPT: State.ABORTED,
        Trigger.ABORT: State.ABORTED,
    },
}

_ENDED = frozenset({State.COMMITTED, State.ABORTED})


@dataclass(frozen=True, slots=True)
class AbortReason:
    """Why a transaction can be neither committed nor replayed.

    Attributes:
        error: the cause; None if a concurrent call has completed the same work.
        retry: whether another attempt of the handler may succeed.
    """

    error: BaseException | None
    retry: bool


class Lifecycle:
    """The state of one transaction. Thread-safe.

    Attributes:
        state: the current state, which only `apply` changes.
        abort_reason: the first reason for which the transaction was doomed.
    """

    def __init__(self) -> None:
        self.state = State.ACTIVE
        self.abort_reason: AbortReason | None = None
        self._lock = threading.RLock()

    @property
    def has_ended(self) -> bool:
        """Whether the transaction is committed or aborted."""
        return self.state in _ENDED

    def apply(self, trigger: Trigger) -> None:
        """Make a transition.

        Raises:
            RuntimeError: `TRANSITIONS` does not allow it.
        """
        with self._lock:
            target = TRANSITIONS[self.state].get(trigger)
            if target is None:
                raise RuntimeError(f"cannot {trigger} a transaction that is {self.state}")
            self.state = target

    def doom(self, error: BaseException | None, *, retry: bool) -> None:
        """Rule out the commit, whatever the handler does with the error."""
        with self._lock:
            if self.abort_reason is None:
                self.abort_reason = AbortReason(error, retry)
            self.apply(Trigger.DOOM)

    def interrupt_if_doomed(self) -> None:
        """Raise `AttemptAborted` if the transaction is doomed, but only once into the handler."""
        if self.abort_reason is None:
            return
        with self._lock:
            if self.state in (State.DOOMED, State.COMMITTING):
                self.apply(Trigger.INTERRUPT)
                raise AttemptAborted

    def begin_commit(self) -> None:
        """Enter `COMMITTING`, or raise `AttemptAborted` if the transaction is doomed."""
        with self._lock:
            if self.abort_reason is not None:
                raise AttemptAborted
            self.apply(Trigger.COMMIT)

    def end_without_commit(self, *, succeeded: bool) -> None:
        """Abort. If the handler succeeded without writing, that counts as a commit."""
        with self._lock:
            is_finished = succeeded and self.state is State.ACTIVE
            self.apply(Trigger.FINISH if is_finished else Trigger.ABORT)
