"""The gauges of an app's stored state, which threads sample so that a scrape never waits."""

import logging
import threading
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from functools import partial

from pymongo import IndexModel
from pymongo.errors import PyMongoError

from saferetry._base import clock
from saferetry._engine.attempt.setup import add_optional_index
from saferetry._error_details import exc_info_of, format_for_log
from saferetry._worker.consumer.offsets import letter_state
from saferetry._worker.health.model import AppReport, Release, WaitingLetters
from saferetry._worker.health.problems import STORED_KINDS, problems_in
from saferetry._worker.health.stored import StoredState
from saferetry._worker.kafka.config import KafkaConfig
from saferetry._worker.outbox.report import measure
from saferetry._worker.outbox.store import OutboxStore
from saferetry._worker.runtime import lag
from saferetry._worker.runtime.background import in_background
from saferetry._worker.runtime.blocking import StepRunner
from saferetry._worker.runtime.retrying import StoppedError
from saferetry._worker.runtime.supervisor import Supervisor, briefly, join_all

_Values = dict[tuple[str, ...], float]

# The seconds between samples. The backlog is counted in indexes, and so costs less than the rest.
_BACKLOG_INTERVAL = 15.0
_SAMPLE_INTERVAL = 30.0
_SAMPLE_TIMEOUT = 300.0  # seconds, which suffice for millions of waiting letters
_REST_RATIO = 20  # a slow sample is followed by this many times its duration without another
_MAX_SCHEDULED = 10_000  # the timers of one function that a sample counts

_log = logging.getLogger("saferetry")


@dataclass(frozen=True, slots=True)
class _Sample:
    """The values of some gauges for one app, by their labels."""

    problems: _Values = field(default_factory=dict)
    letters: _Values = field(default_factory=dict)
    in_flight: _Values = field(default_factory=dict)
    outbox_items: _Values = field(default_factory=dict)
    outbox_ages: _Values = field(default_factory=dict)


is_exported = False  # set by an exporter; until then nothing is measured
_samples: dict[Callable[[], _Sample], _Sample] = {}  # the latest of each source


def outbox_items() -> _Values:
    """Return the number of items in the outbox by app and kind. Thread-safe."""
    return _merge(sample.outbox_items for sample in _samples.copy().values())


def outbox_ages() -> _Values:
    """Return the oldest item's age in seconds by app; 0 if nothing waits. Thread-safe."""
    return _merge(sample.outbox_ages for sample in _samples.copy().values())


def problems() -> _Values:
    """Return the number of problems by app and kind. Thread-safe."""
    return _merge(sample.problems for sample in _samples.copy().values())


def dead_letters() -> _Values:
    """Return the number of waiting and of lost letters by app, topic and state. Thread-safe."""
    return _merge(sample.letters for sample in _samples.copy().values())


def seconds_in_flight() -> _Values:
    """Return each partition's time in flight, here or in an earlier process. Thread-safe."""
    return _merge([lag.in_flight(), *(sample.in_flight for sample in _samples.copy().values())])


def _merge(parts: Iterable[_Values]) -> _Values:
    merged: _Values = {}
    for part in parts:
        for labels, value in part.items():
            merged[labels] = max(value, merged.get(labels, 0.0))
    return merged


class Sampler:
    """The service of a run that keeps these gauges up to date, once an exporter exists.

    Args:
        store: the app's outbox, for its name, client and database.
        release: what the app's code can process.
        config: the Kafka settings, without which no letter is known to be lost.
        topic_ids: returns the IDs of the topics, as far as the consumer knows them.
        run_steps: runs operations on the app's client.
        supervisor: starts the threads, and says when the run stops.
    """

    def __init__(
        self,
        store: OutboxStore,
        release: Release,
        config: KafkaConfig | None,
        topic_ids: Callable[[], Mapping[str, str]],
        run_steps: StepRunner,
        supervisor: Supervisor,
    ) -> None:
        self._store = store
        self._release = release
        self._config = config
        self._topic_ids = topic_ids
        self._run_steps = run_steps
        self._supervisor = supervisor
        self._threads: list[threading.Thread] = []
        self._has_checked_index = False
        self._log_starts: dict[tuple[str, int], int] = {}

    def start(self) -> None:
        """Start two threads, so that a flood of dead letters does not delay the outbox's gauges."""
        state = partial(self._repeat, self._sample_state, _SAMPLE_INTERVAL, _REST_RATIO)
        backlog = partial(self._repeat, self._sample_backlog, _BACKLOG_INTERVAL, rest_ratio=0)
        self._threads.append(self._supervisor.start_thread("health", state))
        self._threads.append(self._supervisor.start_thread("backlog", backlog))

    def finish(self, _until: float, /) -> list[str]:
        """Return at once, because sampling has no work to lose."""
        return []

    def close(self, until: float) -> list[str]:
        """Give a sample that is under way a moment to end."""
        join_all(self._threads, briefly(until))
        return []

    def _repeat(self, source: Callable[[], _Sample], interval: float, rest_ratio: float) -> None:
        stopping = self._supervisor.stopping
        try:
            while not stopping.is_set():
                started = clock.monotonic()
                if is_exported:
                    self._publish(source)
                seconds = min(rest_ratio * (clock.monotonic() - started), _SAMPLE_TIMEOUT)
                stopping.wait(max(interval, seconds))
        finally:
            _samples.pop(source, None)

    def _publish(self, source: Callable[[], _Sample]) -> None:
        try:
            _samples[source] = source()
        except Exception as exc:  # noqa: BLE001 - a gauge must not end the run
            _samples.pop(source, None)  # an old sample would look healthy
            if not isinstance(exc, PyMongoError | StoppedError):  # the workers report outages
                _log.warning(
                    "%s: the gauges are not updated: %s",
                    self._store.app,
                    format_for_log(exc, is_handlers=False),
                    exc_info=exc_info_of(exc),
                )

    def _sample_backlog(self) -> _Sample:
        app = self._store.app
        backlog = self._run_steps(in_background(measure(self._store, _MAX_SCHEDULED)))
        return _Sample(
            outbox_items={
                (app, kind): backlog[kind] for kind in ("messages", "calls", "parked", "scheduled")
            },
            outbox_ages={(app,): backlog["oldest"] or 0.0},
        )

    def _sample_state(self) -> _Sample:
        client, database = self._store.client, self._store.database
        if not self._has_checked_index:
            # A redrive normally creates this index, but the redrives of release 0.3 did not.
            records = letter_state.redriven_collection(client, database)
            index = IndexModel(letter_state.UNRESOLVED_INDEX)
            self._run_steps(in_background(add_optional_index(records, index), _SAMPLE_TIMEOUT))
            self._has_checked_index = True
        # These gauges need no count of the scheduled timers. Finding one for each function is
        # enough to report a function that this release of the app lacks.
        state = StoredState(client, database, max_scheduled=1)
        steps = state.of_app(self._store.app, self._release, self._topic_ids())
        report = self._run_steps(in_background(steps, _SAMPLE_TIMEOUT))
        kinds = Counter(problem.kind for problem in problems_in(report))
        return _Sample(
            problems={(report.app, kind): kinds[kind] for kind in STORED_KINDS},
            letters=self._count_letters(report),
            in_flight={
                (report.app, topic.name, str(each.number)): each.in_flight.seconds
                for topic in report.topics
                for each in topic.partitions
                if each.in_flight is not None
            },
        )

    def _count_letters(self, report: AppReport) -> _Values:
        all_letters = [topic.letters for topic in report.topics]
        self._update_log_starts(all_letters)
        values: _Values = {}
        for letters in all_letters:
            lost = letters.count_deleted(self._log_starts)
            values[report.app, letters.topic, "waiting"] = letters.count - lost
            values[report.app, letters.topic, "lost"] = lost
        return values

    def _update_log_starts(self, all_letters: Iterable[WaitingLetters]) -> None:
        """Ask Kafka only while letters wait. During an outage, its last answers remain."""
        places = {place for letters in all_letters for place in letters.offsets}
        if places and self._config is not None:
            from saferetry._worker.kafka.cluster import log_starts  # noqa: PLC0415 - optional

            self._log_starts.update(log_starts(self._config, places))
