"""Serialises the statements that several threads or tasks send in one transaction."""

from __future__ import annotations

from collections import deque
from itertools import count

from saferetry._steps import Sleep, Steps, current_caller

_POLL_INTERVAL = 0.0002  # seconds for each ticket ahead: about as long as a short statement


class TicketLock:
    """A first-come, first-served lock for threads and tasks alike, built on atomic operations."""

    def __init__(self) -> None:
        self._numbers = count()
        self._queue: deque[int] = deque()
        self._ticket_by_holder: dict[object, int] = {}

    @property
    def is_busy(self) -> bool:
        """Whether anybody holds the lock or waits for it."""
        return bool(self._queue)

    def take_ticket(self) -> int:
        """Join the queue. The ticket must be released, even if its turn never comes."""
        ticket = next(self._numbers)
        self._ticket_by_holder[current_caller()] = ticket
        self._queue.append(ticket)
        return ticket

    def wait(self, ticket: int) -> Steps[None]:
        """Wait until all earlier tickets are released."""
        while (first := self._queue[0]) != ticket:
            yield Sleep(_POLL_INTERVAL * max(1, ticket - first))

    def release(self, ticket: int) -> None:
        """Leave the queue."""
        self._ticket_by_holder.pop(current_caller(), None)
        if ticket in self._queue:
            self._queue.remove(ticket)

    def release_stale(self) -> bool:
        """Release a ticket that the caller still holds, and return whether there was one.

        That happens when a signal handler raises between two steps of a statement.
        """
        if not self._ticket_by_holder:
            return False
        ticket = self._ticket_by_holder.get(current_caller())
        if ticket is not None:
            self.release(ticket)
        return ticket is not None
