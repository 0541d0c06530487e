"""Enforcing `max.poll.interval.ms` on the batches in flight.

All of a batch's time counts, because more than its handler can hang: a listener, a log handler, or
a task that blocks the event loop. The exception is a slow wait for MongoDB that a timeout will end.
A restart would not shorten that wait, and the message is not to blame for it.
"""

from __future__ import annotations

import contextlib
import traceback
from collections.abc import Sequence
from dataclasses import dataclass

from saferetry._base import clock
from saferetry._consumer.offsets.store import skip_command
from saferetry._consumer.polling.registry_watch import RegistryWatch
from saferetry._consumer.polling.stacks import innermost_frames
from saferetry._consumer.processing.partition import Partition
from saferetry._driver.backend import event_loop_of, is_async
from saferetry._driver.types import AnyClient
from saferetry._driver.waits import configured_socket_timeout
from saferetry._runtime.status import StatusReporter
from saferetry.errors import SafeRetryError

# The beginning of each wait counts, so that a handler's endless loop of statements comes to an end.
_MAX_PATIENCE = 5.0  # seconds
_PATIENCE_SHARE = 0.1  # of a short poll interval

_WAITING_PACKAGES = ("pymongo", "saferetry")
_BLOCKING_MODULES = ("selectors", "socket", "ssl", "threading")  # they wait for their callers
_CALLERS_OF_LISTENERS = frozenset({"logging", "pymongo.monitoring", "saferetry.events"})

_REMEDY_FOR_REGISTRY = (
    "The schema registry does not answer, which is not the message's fault. Give its client a "
    '"timeout", so that the partition pauses and retries instead'
)
_REMEDY_FOR_MONGODB = (
    "MongoDB does not answer, which is not the message's fault. Check MongoDB, and add "
    "socketTimeoutMS=10000 to the URI, so that the partition pauses and retries instead"
)
_REMEDY_FOR_CALLBACK = (
    "A MongoDB operation is held up in this process, as by a listener, a log handler or a task "
    "that blocks the event loop. Find that code in the threads' stacks, and keep it from blocking"
)


@dataclass(slots=True)
class _Stopwatch:
    """The seconds of one attempt.

    Attributes:
        since: The monotonic time from which they are measured.
        elapsed: All that have been seen.
        counted: Those of them that were not excused.
    """

    since: float
    elapsed: float = 0.0
    counted: float = 0.0

    def advance(self, elapsed: float, *, is_excused: bool) -> None:
        if elapsed > self.elapsed:
            self.counted += 0.0 if is_excused else elapsed - self.elapsed
            self.elapsed = elapsed


class HangWatch:
    """Tells a batch that hangs from one that waits for MongoDB. For the polling thread.

    Args:
        client: The app's MongoDB client.
        poll_interval: The seconds after which a handler counts as hanging.
        reporter: Is told of the waits that make the worker unready.
    """

    def __init__(self, client: AnyClient, poll_interval: float, reporter: StatusReporter) -> None:
        self._client = client
        self._poll_interval = poll_interval
        self._reporter = reporter
        self._patience = min(_MAX_PATIENCE, _PATIENCE_SHARE * poll_interval)
        self._registry_watch = RegistryWatch(client, poll_interval)
        self._stopwatches: dict[Partition, _Stopwatch] = {}
        self._loop_asked_at: float | None = None  # until the event loop has answered

    def check(self, partitions: Sequence[Partition], awake_since: float) -> None:
        """Look at the batches in flight. Call this several times a second.

        Args:
            partitions: All that a worker may be processing.
            awake_since: The monotonic time before which nothing counts, so that a handler is not
                blamed if the process or the machine was suspended, or MongoDB had no primary.

        Raises:
            SafeRetryError: A batch hangs.
        """
        self._check_registry(partitions)
        self._stopwatches = {
            partition: self._measure(partition, max(partition.working_since, awake_since))
            for partition in partitions
            if partition.seconds_in_flight is not None
        }
        if self._stopwatches and is_async(self._client):
            self._ask_loop()
        overdue = None
        for partition, stopwatch in self._stopwatches.items():
            if stopwatch.counted > partition.time_limit:
                raise self._hanging_error(partition)
            if stopwatch.elapsed > partition.time_limit:  # until its end, so as not to flap
                overdue = partition
        if overdue is None:
            self._reporter.resolve("waiting")
        else:
            problem = f"{overdue.store} is waiting for MongoDB at offset {overdue.position}"
            self._reporter.report("waiting", problem)

    def _check_registry(self, partitions: Sequence[Partition]) -> None:
        """Report a request to the schema registry that hangs."""
        self._registry_watch.check(max((each.seconds_working for each in partitions), default=0.0))
        if self._registry_watch.is_unanswered:
            self._reporter.report("registry", "the schema registry does not answer")
        else:
            self._reporter.resolve("registry")

    def _measure(self, partition: Partition, since: float) -> _Stopwatch:
        stopwatch = self._stopwatches.get(partition)
        if stopwatch is None or stopwatch.since != since:
            stopwatch = _Stopwatch(since)
        thread = self._waiting_thread(partition)
        is_excused = thread is not None and self._has_timeout() and not self._is_held_up(thread)
        elapsed = min(partition.seconds_working, clock.monotonic() - since)
        stopwatch.advance(elapsed, is_excused=is_excused)
        return stopwatch

    def _waiting_thread(self, partition: Partition) -> int | None:
        """Return the ID of the thread that has begun a slow MongoDB operation, if there is one."""
        wait = partition.mongodb_wait
        if wait is None or clock.monotonic() - wait.since <= self._patience:
            return None
        return wait.thread

    def _has_timeout(self) -> bool:
        options = self._client.options
        return bool(options.timeout or configured_socket_timeout(options))

    def _is_held_up(self, thread: int) -> bool:
        """Return whether other code keeps an operation from going on, and so from timing out."""
        if not is_async(self._client):
            return _runs_other_code(thread)
        # Sooner than a wait is slow, so that one in a blocked loop is not excused even briefly.
        asked_at = self._loop_asked_at
        return asked_at is not None and clock.monotonic() - asked_at > self._patience / 2

    def _ask_loop(self) -> None:
        """Have the client's event loop show that it runs, unless it has yet to answer."""
        if self._loop_asked_at is None and (loop := event_loop_of(self._client)) is not None:
            self._loop_asked_at = clock.monotonic()
            with contextlib.suppress(RuntimeError):  # a closed loop never answers
                loop.call_soon_threadsafe(self._on_answer_of_loop)

    def _on_answer_of_loop(self) -> None:
        self._loop_asked_at = None

    def _hanging_error(self, partition: Partition) -> SafeRetryError:
        return SafeRetryError(
            f"{partition.topic.handler.name} has been processing {partition.store} offset "
            f"{partition.position} for longer than max.poll.interval.ms "
            f"({self._poll_interval:g} s). The consumer has stopped so that the partition can be "
            f"reassigned. {self._remedy(partition)}"
        )

    def _remedy(self, partition: Partition) -> str:
        if self._registry_watch.is_unanswered:
            return _REMEDY_FOR_REGISTRY
        if (thread := self._waiting_thread(partition)) is not None:
            if self._is_held_up(thread):
                return _REMEDY_FOR_CALLBACK
            if not self._has_timeout():
                return _REMEDY_FOR_MONGODB
        if (length := partition.list_length) > 1:  # its first message may well be a good one
            return (
                f"That offset begins a list of {length} messages, and the next start begins with "
                "shorter lists. If this recurs, lower max_batch_size: 1 finds a message that hangs"
            )
        store = partition.store
        command = skip_command(store.topic, store.partition, partition.position)
        return (
            "Check MongoDB first, including each shard, because the handler may be waiting for it. "
            f"If MongoDB is healthy and that message always hangs, get past it with {command}"
        )


def _runs_other_code(thread: int) -> bool:
    """Return whether a thread's MongoDB operation has called a listener, a codec or the like."""
    innermost = innermost_frames().get(thread)
    if innermost is None:  # it has ended meanwhile
        return False
    modules = [str(frame.f_globals.get("__name__")) for frame, _ in traceback.walk_stack(innermost)]
    waiter = next((each for each in modules if each not in _BLOCKING_MODULES), "")
    # A listener may itself be waiting in the driver, for a client that has no timeout.
    is_in_listener = not _CALLERS_OF_LISTENERS.isdisjoint(modules)
    return is_in_listener or waiter.partition(".")[0] not in _WAITING_PACKAGES
