"""The record of what one attempt has written, and from which lines."""

from collections import Counter
from collections.abc import Callable

from saferetry._client.driver.types import Document
from saferetry._engine.attempt.model import UnitOfWork
from saferetry._engine.transaction.scopes import active_scopes
from saferetry._engine.transaction.staging import Destination, StagedDocuments
from saferetry._tools.rerun_plugin.findings import Write
from saferetry._tools.rerun_plugin.lines import LineFinder
from saferetry._tools.rerun_plugin.work import function_of


class Trace:
    """What one attempt has done. It does not keep the call's arguments alive.

    Attributes:
        handler: the handler's name.
        lines: finds the handler's lines.
        namespaces: those that it has written to.
        count: how many of its writes took effect; None unless the handler has returned.
    """

    def __init__(self, work: UnitOfWork) -> None:
        self.handler = str(work.label.handler)  # pytest-xdist cannot pass on a `StrEnum`
        self.lines = LineFinder(function_of(work))
        self.namespaces: set[str] = set()
        self.count: int | None = None
        self._writes: list[tuple[Write, frozenset[object]]] = []

    def add_write(self, target: str) -> None:
        """Note that the running code sends a write."""
        self._writes.append((Write(self.lines.current(), target), active_scopes.get()))

    def writes(self, scope: object = None) -> Counter[Write]:
        """Return the writes that were sent, or only those within a scope."""
        return Counter(each for each, scopes in self._writes if scope is None or scope in scopes)


class TracedStaging(StagedDocuments):
    """Reports messages and after-commit calls, which reach no client until the handler returns."""

    def __init__(self, add_write: Callable[[str], None]) -> None:
        super().__init__()
        self._add_write = add_write

    def add(self, destination: Destination, document: Document, scopes: frozenset[object]) -> bool:
        """Report a document, and stage it."""
        self._add_write("the outbox")
        return super().add(destination, document, scopes)
