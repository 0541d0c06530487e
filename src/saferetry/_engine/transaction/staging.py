"""Documents that wait in memory until the handler has returned, and then join its transaction."""

import threading
from collections.abc import Sequence
from typing import NamedTuple, Protocol

from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnySession, Document


class Destination(Protocol):
    """Where staged documents are written."""

    def insert(self, documents: Sequence[Document], session: AnySession, /) -> Steps[None]:
        """Insert the documents, in this order, in the session's transaction."""


class _Staged(NamedTuple):
    destination: Destination
    document: Document
    scopes: frozenset[object]


class StagedDocuments:
    """The staged documents of one transaction. It is true if there are any. Thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.RLock()
        self._staged: list[_Staged] = []
        self._counts: dict[object, int] = {}  # by scope
        self._rolled_back: set[object] = set()  # savepoints
        self._is_closed = False

    def __bool__(self) -> bool:
        return bool(self._staged)

    def add(self, destination: Destination, document: Document, scopes: frozenset[object]) -> bool:
        """Stage a document within these scopes. Return False if it is too late for that."""
        with self._lock:
            if self._is_closed or self._rolled_back & scopes:
                return False
            self._staged.append(_Staged(destination, document, scopes))
            for scope in scopes:
                self._counts[scope] = self.count(scope) + 1
            return True

    def count(self, scope: object) -> int:
        """Return how many documents are staged within a scope."""
        return self._counts.get(scope, 0)

    def discard(self, savepoint: object) -> None:
        """Drop the documents of a savepoint, and accept no more for it."""
        with self._lock:
            self._rolled_back.add(savepoint)
            kept = []
            while self.count(savepoint):
                staged = self._staged.pop()
                if savepoint in staged.scopes:
                    for scope in staged.scopes:
                        self._counts[scope] -= 1
                else:
                    kept.append(staged)
            self._staged.extend(reversed(kept))

    def close(self) -> None:
        """Accept no more documents."""
        with self._lock:
            self._is_closed = True

    def write(self, session: AnySession) -> Steps[None]:
        """Insert the documents, with one operation for each destination."""
        batches: dict[Destination, list[Document]] = {}
        for staged in self._staged:
            batches.setdefault(staged.destination, []).append(staged.document)
        for destination, documents in batches.items():
            yield from destination.insert(documents, session)
