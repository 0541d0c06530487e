"""Enforcing `max.poll.interval.ms` on the batches in flight.

All of a batch's time counts, because more than its handler can hang: a listener, a log handler, or
a task that blocks the event loop. The exception is a slow wait for MongoDB that a timeout will end.
A restart would not shorten that wait, and the message is not to blame for it. A wait that outlasts
the client's timeout and its retries is held up by something else, and counts again.

Confluent's Schema Registry client has no timeout by default, and a request that hangs raises
nothing. In a program that uses that client, a decoder that does not return is taken to wait for it.
"""

from collections.abc import Sequence
from dataclasses import dataclass

from saferetry._base import clock
from saferetry._client.driver.types import AnyClient
from saferetry._client.driver.waits import configured_socket_timeout
from saferetry._client.retry.client_state import budget_after_timeout, state_of
from saferetry._frameworks import schema_registry
from saferetry._worker.consumer.offsets.store import skip_command
from saferetry._worker.consumer.processing.partition import Partition
from saferetry._worker.runtime.status import StatusReporter
from saferetry.errors import SafeRetryError

# The beginning of each wait counts, so that a handler's endless loop of statements comes to an end.
_MAX_PATIENCE = 5.0  # seconds
_PATIENCE_SHARE = 0.1  # of a short poll interval

_MAX_DECODING = 10.0  # seconds; a healthy schema registry answers in far less
_DECODING_SHARE = 0.5  # of a short poll interval

_REMEDY_FOR_REGISTRY = (
    "The schema registry does not answer, it seems, because a decoder has not returned. Give the "
    'registry\'s client a "timeout", so that the partition pauses and retries instead. If it has '
    "one, look in the threads' stacks for what holds the decoder up"
)
_REMEDY_FOR_MONGODB = (
    "MongoDB does not answer, which is not the message's fault. Check MongoDB, and add "
    "socketTimeoutMS=10000 to the URI, so that the partition pauses and retries instead"
)
_REMEDY_FOR_OVERDUE_WAIT = (
    "A MongoDB operation has outlasted the client's timeout, which is not the message's fault. "
    "Check MongoDB. If it is healthy, look in the threads' stacks for what holds the operation up "
    "in this process, such as a listener, a log handler or a task that blocks the event loop"
)


@dataclass(slots=True)
class _Stopwatch:
    """The seconds of one attempt, or of one of its callbacks.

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
        self._poll_interval = poll_interval
        self._reporter = reporter
        self._patience = min(_MAX_PATIENCE, _PATIENCE_SHARE * poll_interval)
        self._longest_wait = _longest_wait(client)
        self._longest_decoding = min(_MAX_DECODING, _DECODING_SHARE * poll_interval)
        self._is_registry_silent = False
        self._stopwatches: dict[Partition, _Stopwatch] = {}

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
        """Report a decoder that seems to wait for the schema registry."""
        self._is_registry_silent = schema_registry.is_imported() and any(
            each.seconds_decoding > self._longest_decoding for each in partitions
        )
        if self._is_registry_silent:
            self._reporter.report("registry", "the schema registry does not answer")
        else:
            self._reporter.resolve("registry")

    def _measure(self, partition: Partition, since: float) -> _Stopwatch:
        stopwatch = self._stopwatches.get(partition)
        if stopwatch is None or stopwatch.since != since:
            stopwatch = _Stopwatch(since)
        is_excused = self._patience < _seconds_waiting(partition) <= self._longest_wait
        elapsed = min(partition.seconds_working, clock.monotonic() - since)
        stopwatch.advance(elapsed, is_excused=is_excused)
        return stopwatch

    def _hanging_error(self, partition: Partition) -> SafeRetryError:
        return SafeRetryError(
            f"{partition.topic.handler.name} has been processing {partition.store} offset "
            f"{partition.position} for longer than max.poll.interval.ms "
            f"({self._poll_interval:g} s). The consumer has stopped so that the partition can be "
            f"reassigned. {self._remedy(partition)}"
        )

    def _remedy(self, partition: Partition) -> str:
        if self._is_registry_silent:
            return _REMEDY_FOR_REGISTRY
        if _seconds_waiting(partition) > max(self._patience, self._longest_wait):
            return _REMEDY_FOR_OVERDUE_WAIT if self._longest_wait else _REMEDY_FOR_MONGODB
        if (length := partition.list_length) > 1:  # its first message may well be a good one
            return (
                f"That offset begins a list of {length} messages, and the next start begins with "
                "shorter lists. If this recurs, lower max_batch_size: 1 finds a message that hangs"
            )
        store = partition.store
        command = skip_command(store.topic, store.partition, partition.position)
        # The handler may call a serializer, whose wait nothing shows.
        registry = ", and the schema registry" if schema_registry.is_imported() else ""
        return (
            f"Check MongoDB first, including each shard{registry}, because the handler may be "
            f"waiting there. If all is healthy and that message always hangs, get past it with "
            f"{command}"
        )


def _seconds_waiting(partition: Partition) -> float:
    """Return for how long the MongoDB operation in flight has lasted, or 0 if there is none."""
    wait = partition.mongodb_wait
    return 0.0 if wait is None else clock.monotonic() - wait.since


def _longest_wait(client: AnyClient) -> float:
    """Return the seconds after which MongoDB no longer explains a wait; 0 without a timeout."""
    socket_timeout = configured_socket_timeout(client.options)
    timeout = client.options.timeout or socket_timeout
    if not timeout:
        return 0.0
    state = state_of(client)
    client_budget = budget_after_timeout(state.sent_write_seconds, socket_timeout)
    return max(client_budget, timeout + state.settings.handler_retry_ms / 1000)
