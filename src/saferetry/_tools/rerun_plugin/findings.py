"""What the forced reruns have shown."""

from dataclasses import dataclass, field, fields
from typing import NamedTuple


class Write(NamedTuple):
    """A line of the application, and the collection that it writes to."""

    line: str
    target: str

    def __str__(self) -> str:
        return f"{self.line}: write to {self.target}"


@dataclass(slots=True)
class Findings:
    """The findings of a test, or of a run. They are plain data, which pytest-xdist can pass on.

    Attributes:
        reruns: the handler's first line and name, for each call that was made to run again.
        unchecked: the name, for each of those calls that overlapped with other writers.
        breaches: the messages that fail the test.
        excused: those messages, if the test was skipped or expected to fail.
        rollbacks: pairs of an exception and a write that it has rolled back.
        topic_rollbacks: the same in a topic's handler, which has no caller.
        tasks: pairs of a place that has queued a Celery task, and its handler.
        requests: the same for each HTTP request that may change something.
        searches: the same for each search in a collection that the handler had written to.
        covered: the app and the name of each handler that has run twice, even inside another.
    """

    reruns: list[tuple[str, str]] = field(default_factory=list)
    unchecked: list[str] = field(default_factory=list)
    breaches: list[str] = field(default_factory=list)
    excused: list[str] = field(default_factory=list)
    rollbacks: list[tuple[str, str]] = field(default_factory=list)
    topic_rollbacks: list[tuple[str, str]] = field(default_factory=list)
    tasks: list[tuple[str, str]] = field(default_factory=list)
    requests: list[tuple[str, str]] = field(default_factory=list)
    searches: list[tuple[str, str]] = field(default_factory=list)
    covered: list[tuple[str, str]] = field(default_factory=list, compare=False)

    def extend(self, other: Findings) -> None:
        """Add other findings to these."""
        for each in fields(self):
            getattr(self, each.name).extend(getattr(other, each.name))
