"""Gives commands a `maxTimeMS`, so that the server stops work that the client no longer awaits.

A socket timeout ends only the client's wait. On a stuck server, each retry would leave another copy
of a write running, and any of them could later undo a newer write. Most commands therefore get a
limit just below the socket timeout. If the server stops a write, the resend gets more time and
finishes it.

Through mongos, a resend cannot finish every bulk write, so stopping one early could leave it partly
applied for good. Such a write gets the rest of its retry budget. The client still stops reading
at the socket timeout, and then waits for the write to end; see `resend/earlier_copies.py`.

For example, with a socket timeout of 10 seconds, a write that times out has a retry budget of 30.
The call can last longer, because the budget does not cut short a try that has begun. `update_one`
is sent with a limit of 9.5 seconds, and a bulk upsert through mongos with one of 28.5. A deadline
shortens both.
"""

from functools import lru_cache

from pymongo.errors import NetworkTimeout, PyMongoError

from saferetry._base.deadline import MAX_TIME_RATIO, capped, current_deadline
from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import Bulk
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.operation import Operation
from saferetry._client.driver.types import Command, Document
from saferetry._client.driver.waits import socket_wait
from saferetry._client.retry.resend.reordering import depends_on_order

# With its one retry, PyMongo completes a write that takes up to two socket timeouts.
WAIT_GROWTH = 2 / MAX_TIME_RATIO

_LARGEST_MAX_TIME_MS = 2**31 - 1


class _InjectedLimit(int):
    """A `maxTimeMS` that is not the application's. The driver reuses some command documents."""

    __slots__ = ()


@lru_cache(maxsize=16)  # most commands of a client have the same wait
def _limit_for(wait: float) -> _InjectedLimit:
    milliseconds = int(MAX_TIME_RATIO * wait * 1000) or 1  # 0 would mean no limit
    return _InjectedLimit(min(milliseconds, _LARGEST_MAX_TIME_MS))


class TimeLimit:
    """How long the client awaits a command, and the `maxTimeMS` that ends it just before that.

    The limit may exceed the socket wait only if the resend waits for the earlier copy to end.
    Otherwise each retry would leave another copy on the server. Behind a load balancer a resend
    cannot wait, so there only the first send of upserts gets such a limit.

    A bulk write that may run until its call gives up still keeps the short socket wait, because a
    lost reply would otherwise be noticed only when no time is left for a resend. The price is that
    the client misses the reply to a slow write, and treats it as lost.

    Attributes:
        socket_timeout: the client's, in seconds; 0 if there is none.
        longer_wait: the seconds that replace it after a timeout; 0 if none do.
        is_injected: whether the latest command has saferetry's limit.
        is_applications: whether it has a limit that the application has set.
        is_from_deadline: whether the call's deadline has shortened the injected limit.
    """

    longer_wait = 0.0
    is_injected = False
    is_applications = False
    is_from_deadline = False

    def __init__(self, socket_timeout: float) -> None:
        self.socket_timeout = socket_timeout

    def begin(self, command: Command) -> None:
        """Take note of the next command, and remove the limit of its earlier send."""
        if "maxTimeMS" in command and isinstance(command["maxTimeMS"], _InjectedLimit):
            del command["maxTimeMS"]
        self.is_applications = "maxTimeMS" in command
        self.is_injected = False

    def inject(self, command: Command, *, at_least: float = 0.0) -> None:
        """Limit that command, unless the application has, or its reply is awaited for ever.

        A deadline shortens the limit. A retry budget that is running out does not, because the last
        attempt could then only fail.

        The limit does not stop everything: mongos runs most writes without the shard key in a
        transaction of its own, which it retries after write conflicts in spite of `maxTimeMS`.

        Args:
            command: the command that was passed to `begin`.
            at_least: the seconds for which the call waits for the command to end, even after a
                socket timeout. A deadline still caps them.
        """
        wait: float | None = self.longer_wait or self.socket_timeout
        if wait and wait < at_least:
            wait = at_least
        if current_deadline.get() is not None:
            uncapped, wait = wait, capped(wait)
            self.is_from_deadline = wait != uncapped
        if wait and not self.is_applications:
            command["maxTimeMS"] = _limit_for(wait)
            self.is_injected = True

    def as_network_timeout(self, exc: PyMongoError) -> NetworkTimeout:
        """Translate the error of a command that the injected limit has stopped.

        The application set no limit, so it expects a socket timeout. As a write concern error the
        code means "applied but not yet replicated", and a resend waits again.
        """
        limit = "its deadline" if self.is_from_deadline else "the socket timeout"
        timeout = NetworkTimeout(f"exceeded {limit} and was stopped on the server")
        timeout.__cause__ = exc
        return timeout

    def lengthen_for_write(self, available: float, *, at_once: bool) -> None:
        """Give the resend of a write about twice the time, or all available seconds `at_once`.

        It gets the time of PyMongo's two sends even if less is available.
        """
        wait = available if at_once else min(available, WAIT_GROWTH * self.longer_wait)
        self.longer_wait = max(wait, WAIT_GROWTH * self.socket_timeout)

    def lengthen_for_statement(self, available: float, *, timeouts: int) -> None:
        """Double a statement's time for each timeout of its call, within the available seconds."""
        doubled: float = self.socket_timeout * 2**timeouts
        self.longer_wait = max(self.socket_timeout, min(doubled, available))

    def wait_longer[T](self, steps: Steps[T]) -> Steps[T]:
        """Run steps whose commands the driver awaits for `longer_wait`."""
        with socket_wait(self.longer_wait):
            return (yield from steps)


def may_be_limited(command: Document, operation: Operation, *, is_resend: bool) -> bool:
    """Return whether the server may stop a retryable command outside a transaction.

    The resend of a read gets no limit. If it times out too, the retries end, so its copies cannot
    pile up.
    """
    return not operation.is_read or (not is_resend and has_single_reply(command, operation.name))


def needs_whole_budget(
    command: Document, bulk: Bulk, connection: Connection, *, is_checked: bool
) -> bool:
    """Return whether a resend might be unable to finish a bulk command that is stopped halfway.

    Through mongos, an ordered write's history may have a gap that cannot be settled, and an upsert
    may lack the shard key. Neither is examined in advance, which would slow down healthy calls.

    Args:
        command: one command of the bulk write.
        bulk: the bulk write.
        connection: where the command will be sent.
        is_checked: whether it is a resend, whose upserts are known to have the shard key.
    """
    if not (connection.is_mongos and depends_on_order(command)):
        return False
    may_have_gap = bulk.is_ordered and bulk.size > 1 and not bulk.only_inserts
    # Behind a load balancer a resend cannot wait for the copy, and the two could reorder the write.
    if may_have_gap and not connection.is_load_balanced:
        return True
    return not is_checked and bulk.has_upsert


def has_single_reply(command: Document, operation_name: str) -> bool:
    """Return whether a read ends with its first reply; a cursor's limit spans all its batches."""
    name = next(iter(command))
    if name in ("count", "distinct") or "singleBatch" in command:
        return True
    return name == "aggregate" and operation_name == "count"
