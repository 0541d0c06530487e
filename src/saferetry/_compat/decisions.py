"""The decisions that a test of release 0.1 can observe."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Self

from saferetry import events

_CLIENT_EVENTS = {"resent": "resent", "gave_up": "given up", "refused": "refused"}

_recorders: list[Recorder] = []


@dataclass(frozen=True)
class Decided:
    """What was decided about a write or a handler, and the seconds of the wait that follows."""

    what: str
    subject: str
    reason: str = ""
    wait: float | None = None


class Recorder:
    """Collects the decisions of all threads during a `with` block."""

    def __init__(self) -> None:
        self.decisions: list[Decided] = []

    def of(self, what: str) -> list[Decided]:
        """Return the decisions of one kind."""
        return [decision for decision in self.decisions if decision.what == what]

    def __enter__(self) -> Self:
        _recorders.append(self)
        self._stop_listening = events.listen(self._on_event)
        return self

    def __exit__(self, *_exc_info: object) -> None:
        self._stop_listening()
        _recorders.remove(self)

    def _on_event(self, event: events.Event) -> None:
        if event.kind in _CLIENT_EVENTS:
            self.decisions.append(Decided(_CLIENT_EVENTS[event.kind], event.handler or ""))


def recorded() -> Recorder:
    """Return a recorder for a `with` block."""
    return Recorder()


def report(what: str, subject: str, reason: str = "", wait: float | None = None) -> None:
    """Pass a decision to the active recorders."""
    for recorder in tuple(_recorders):
        recorder.decisions.append(Decided(what, subject, reason, wait))
