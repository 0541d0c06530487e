"""The consumer as a part of a run: its startup, its threads and its shutdown."""

import logging
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial

from pymongo.errors import PyMongoError

from saferetry._base import backoff, clock
from saferetry._base.error_codes import error_name
from saferetry._base.logins import Rejections
from saferetry._handlers.idempotency.store import RecordStore
from saferetry._worker.consumer.offsets.presence import keep_presence
from saferetry._worker.consumer.offsets.store import OffsetMovedError, offsets_collection
from saferetry._worker.consumer.offsets.streak import FailureStreak
from saferetry._worker.consumer.polling.consumer import GroupConsumer, is_retryable
from saferetry._worker.consumer.polling.slow_messages import watch_slow_messages
from saferetry._worker.consumer.processing.partition import Partition
from saferetry._worker.consumer.topic import Topic
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.kafka.registry_check import check_registry_client
from saferetry._worker.runtime import lag
from saferetry._worker.runtime.blocking import StepRunner
from saferetry._worker.runtime.retrying import retry
from saferetry._worker.runtime.status import PartitionStatus, StatusReporter
from saferetry._worker.runtime.supervisor import (
    SHUTDOWN_POLL_INTERVAL,
    Supervisor,
    briefly,
    join_all,
    wait_until,
)
from saferetry.errors import ConfigurationError, SafeRetryError

# All durations are in seconds.
_PRESENCE_POLL_INTERVAL = 0.25  # between looks for the first partition
_PRESENCE_TIMEOUT = 2.0  # for which the shutdown waits to show that the worker has stopped

_log = logging.getLogger("saferetry")


class ConsumerService:
    """Consumes an app's topics: one thread polls, and worker threads run the handlers.

    Args:
        config: The user's Kafka settings.
        records: The app's idempotency records. Offsets are stored in the same database.
        topics: The topics to consume.
        workers: The number of partitions that can be processed concurrently.
        run_steps: Runs operations on the app's client.
        supervisor: Starts the threads, and says when the run stops.
        reporter: Is told whether the consumer can work.
    """

    def __init__(
        self,
        config: KafkaConfig,
        records: RecordStore,
        topics: Iterable[Topic],
        workers: int,
        run_steps: StepRunner,
        supervisor: Supervisor,
        reporter: StatusReporter,
    ) -> None:
        self._config = config
        self._client = records.client
        self._records = records
        self._topics = tuple(topics)
        self._worker_count = workers
        self._run_steps = run_steps
        self._collection = offsets_collection(records.client, records.database)
        self._supervisor = supervisor
        self._stopping = supervisor.stopping
        self._reporter = reporter
        self._consumer: GroupConsumer | None = None
        self._cleanup = ExitStack()
        self._pollers: list[threading.Thread] = []
        self._presence: list[threading.Thread] = []
        self._in_flight: set[Partition] = set()  # including those that have been revoked
        self._finished: set[Partition] = set()
        self._may_leave = threading.Event()

    def start(self) -> None:
        """Start the polling thread, which starts the workers once the servers answer."""
        self._cleanup.enter_context(lag.reporting(self._config.app, self.partitions))
        self._pollers.append(self._supervisor.start_thread("poll", self._consume))

    def finish(self, until: float) -> list[str]:
        """Let the batches in flight end, with their retries, and store the final offsets."""
        self._supervisor.start_thread("offsets", self._store_final_offsets)
        wait_until(lambda: all(map(self._is_overdue, self._unfinished())), until)
        names = []
        for partition in self._unfinished():
            is_running = partition in self._in_flight
            partition.revoke()
            place = f"{partition.store} offset {partition.position}"
            if is_running:
                names.append(f"{partition.topic.handler.name} at {place}")
            elif partition.position > (partition.store.next_offset or 0):
                names.append(f"the storing of {place}")
        if self._consumer is not None:
            self._consumer.has_given_up.set()
        return sorted(names)

    def close(self, until: float) -> list[str]:
        """Commit the offsets to Kafka, and leave the group."""
        self._cleanup.close()
        self._may_leave.set()
        if self._consumer is None:  # it is waiting for a server, and will not join any more
            join_all(self._pollers, briefly(until))
            return []
        has_left = join_all(self._pollers, until)
        if self._client.topology_description.has_writable_server():
            join_all(self._presence, min(until, clock.monotonic() + _PRESENCE_TIMEOUT))
        return [] if has_left else ["the departure from the consumer group"]

    def partitions(self) -> list[PartitionStatus]:
        """Return the status of each assigned partition, for `App.partitions`. Thread-safe."""
        if self._consumer is None:
            return []
        return [partition.status() for partition in self._consumer.partitions()]

    def topic_ids(self) -> dict[str, str]:
        """Return the IDs of the topics that have an assigned partition, by name. Thread-safe."""
        assigned = () if self._consumer is None else self._consumer.partitions()
        return {partition.store.topic: partition.store.topic_id for partition in assigned}

    def rejections(self) -> list[Rejections | None]:
        """Return those of MongoDB that each assigned partition is meeting. Thread-safe."""
        if self._consumer is None:
            return []
        return [partition.rejections for partition in self._consumer.partitions()]

    # The polling thread

    def _consume(self) -> None:
        """Wait for the servers, join the group and poll. Leave the group only after `close`.

        Raises:
            ConfigurationError: A setting, the login, a topic, the MongoDB deployment or the schema
                registry's client is unusable.
            SafeRetryError: The consumer cannot continue.
        """
        check_registry_client()
        consumer = self._wait_for("Kafka", self._connect)
        with self._supervisor.stop_on_error(), self._ignoring_interrupted_retry():
            self._wait_for("MongoDB", self._prepare_storage)
            self._consumer = consumer
            if not self._stopping.is_set():
                self._presence.append(self._supervisor.start_thread("presence", self._be_present))
                consumer.subscribe()
                for number in range(self._worker_count):
                    self._supervisor.start_thread(str(number), partial(self._work, consumer))
                self._supervisor.start_thread("slow", partial(self._watch, consumer))
                consumer.poll_until_stopped()
        self._may_leave.wait()
        consumer.close()

    def _wait_for[T](self, server: str, prepare: Callable[[], T]) -> T:
        """Repeat a step of the start for as long as an outage lasts, and show that in the status.

        Raises:
            StoppedError: The run was stopped meanwhile.
        """

        def attempt() -> T:
            try:
                return prepare()
            except Exception as exc:
                if _is_outage(exc) and not self._stopping.is_set():
                    reason = str(exc) if isinstance(exc, SafeRetryError) else error_name(exc)
                    self._reporter.report("start", f"waiting for {server}: {reason}")
                raise

        result = retry(attempt, backoff.STARTUP, _is_outage, stopping=self._stopping)
        self._reporter.resolve("start")
        return result

    def _connect(self) -> GroupConsumer:
        return GroupConsumer(
            self._config,
            self._topics,
            self._client,
            self._collection,
            self._run_steps,
            self._stopping,
            self._reporter,
            workers=self._worker_count,
        )

    def _prepare_storage(self) -> None:
        """Set up the idempotency records, which also rejects standalones, and the streaks."""
        self._run_steps(self._records.prepare())
        for topic in self._topics:
            topic.failure_streak = FailureStreak(self._collection, self._config.app, topic.name)

    @contextmanager
    def _ignoring_interrupted_retry(self) -> Iterator[None]:
        """Drop an error that would have been retried if the run were not stopping."""
        try:
            yield
        except Exception as exc:
            if not (self._stopping.is_set() and is_retryable(exc)):
                raise

    # The workers

    def _work(self, consumer: GroupConsumer) -> None:
        """Process one batch of each partition that the scheduler offers, until the run stops."""
        while (partition := consumer.scheduler.take()) is not None:
            if partition.lock.acquire(blocking=False):  # or else it has been released
                self._in_flight.add(partition)
                # The run must be stopping before another worker can take the failed partition.
                with self._supervisor.stop_on_error():
                    partition.process()
                self._in_flight.discard(partition)
                partition.lock.release()
            consumer.scheduler.give_back(partition)

    def _watch(self, consumer: GroupConsumer) -> None:
        interval = self._config.max_poll_interval
        watch_slow_messages(
            self._config.app,
            consumer.partitions,
            self._collection,
            self._run_steps,
            self._stopping,
            interval,
        )

    def _be_present(self) -> None:
        """Show that the worker runs, from its first partition on. Until then it stores nothing."""
        while not (self.partitions() or self._finished):
            if self._stopping.is_set():
                return
            self._stopping.wait(_PRESENCE_POLL_INTERVAL)
        topic = min(each.name for each in self._topics)
        keep_presence(self._collection, self._config.app, topic, self._run_steps, self._stopping)

    # The shutdown

    def _unfinished(self) -> set[Partition]:
        """Return the partitions that a worker is processing, or whose offset may be behind."""
        assigned = () if self._consumer is None else self._consumer.partitions()
        return (set(assigned) - self._finished) | self._in_flight.copy()

    def _is_overdue(self, partition: Partition) -> bool:
        """Return whether a batch has exceeded `max.poll.interval.ms`, and so counts as hanging."""
        seconds = min(partition.seconds_working, clock.monotonic() - partition.working_since)
        return seconds > partition.time_limit

    def _store_final_offsets(self) -> None:
        """Take each partition from the workers as it becomes idle, and store its position."""
        while not self._may_leave.wait(SHUTDOWN_POLL_INTERVAL):
            for partition in self._unfinished():
                if not self._may_leave.is_set() and partition.lock.acquire(blocking=False):
                    try:
                        partition.revoke()
                        _store_offset(partition)
                    finally:
                        self._finished.add(partition)
                        partition.lock.release()


def _store_offset(partition: Partition) -> None:
    try:
        with suppress(OffsetMovedError):
            partition.flush_offset()
    except PyMongoError as exc:
        _log.warning(
            "%s: offset %s was not stored (%s), so the next run repeats the latest messages that "
            "wrote nothing",
            partition.store,
            partition.position,
            error_name(exc),
        )


def _is_outage(exc: BaseException) -> bool:
    """Return whether the start should wait. A topic or login that never worked is a mistake."""
    return is_retryable(exc) and not isinstance(exc, ConfigurationError)
