"""Serialises the statements that threads and tasks send in one transaction.

A replay must repeat the statements in their original order, which is known only if they are sent
one at a time. Little is lost, because the server runs a transaction's statements one by one anyway.
"""

from collections import deque
from contextlib import suppress
from functools import partial
from itertools import count

from saferetry._base.steps import Steps, Wakeup, current_caller
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.types import AnyClient

_FIRST_CHECK = 1.0  # seconds, which double; a signal handler may have cut a release short


class TicketLock:
    """A first-come, first-served lock for threads and tasks alike, built on atomic operations."""

    def __init__(self, client: AnyClient) -> None:
        self._client = client
        self._wakeups: dict[int, Wakeup] = {}  # by ticket
        self._numbers = count()
        self._queue: deque[int] = deque()
        self._ticket_by_holder: dict[object, int] = {}

    @property
    def is_busy(self) -> bool:
        """Whether anybody holds the lock or waits for it."""
        return bool(self._queue)

    def take_ticket(self) -> int:
        """Join the queue. The ticket must be released, even if it never gets the lock."""
        ticket = next(self._numbers)
        self._ticket_by_holder[current_caller()] = ticket
        self._queue.append(ticket)
        return ticket

    def wait(self, ticket: int) -> Steps[None]:
        """Wait until all earlier tickets are released.

        It must not poll: hundreds of calls may each have a statement behind one that is queued for
        a document, and would take the processor from the call whose turn it is.
        """
        if self._queue[0] == ticket:
            return
        wakeup = self._wakeups[ticket] = Wakeup()
        wait = wakeup.wait_async if is_async(self._client) else wakeup.wait
        seconds = _FIRST_CHECK
        while self._queue[0] != ticket:
            yield partial(wait, seconds)
            seconds *= 2

    def release(self, ticket: int) -> None:
        """Leave the queue."""
        self._ticket_by_holder.pop(current_caller(), None)
        if ticket in self._queue:
            self._queue.remove(ticket)
        if self._wakeups:
            self._wakeups.pop(ticket, None)
            with suppress(LookupError):  # nobody is next, or it has not begun to wait
                self._wakeups[self._queue[0]].set()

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
