"""Runs batches: prepares the data, starts the cases around each lag, and checks the results."""

from __future__ import annotations

import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import ExitStack, closing, suppress
from dataclasses import dataclass, field
from functools import partial
from itertools import count
from typing import Self

from confluent_kafka import OFFSET_BEGINNING, Consumer, TopicPartition
from pymongo import MongoClient

from tests.suites.campaign.rollbacks.deployments import DATABASE, Deployment
from tests.suites.campaign.rollbacks.handlers import HOT_COLLECTION, HandlerRun, hot_id
from tests.suites.campaign.rollbacks.plans import (
    COLLECTIONS,
    HOT_DOCUMENTS,
    MAX_LAG,
    Batch,
    Case,
    HandlerCase,
    Round,
    WriteCase,
    draw_batch,
)
from tests.suites.campaign.rollbacks.services import Service
from tests.suites.campaign.rollbacks.writes import WriteRun
from tests.support import PATIENCE, eventually, random_name
from tests.support.broker import Broker
from tests.support.rollback import RollbackSet

_ROLLBACKS_PER_BATCH = 10
_LIBRARIES = ("saferetry", "pymongo")
_MAX_THREADS = 1_000  # so many that no case waits for one
_MAX_STRAGGLERS = 15  # threads of earlier rounds; a round starts about 50
_POLL_INTERVAL = 0.2  # seconds
# Each thread that waits for the GIL wakes up once in this many seconds. With the default of 5 ms,
# hundreds of them leave no time for work on a busy machine.
_SWITCH_INTERVAL = 1.0


@dataclass(slots=True)
class Report:
    """The results of a batch.

    Attributes:
        wrong: The kind and the details of each wrong outcome of saferetry.
        wrong_with_pymongo: The same for plain PyMongo.
        outcomes: How many cases of each sort have ended in each way.
        errors: How many calls of each sort have raised each error.
    """

    cases: int
    wrong: list[tuple[str, str]] = field(default_factory=list)
    wrong_with_pymongo: list[tuple[str, str]] = field(default_factory=list)
    outcomes: Counter[str] = field(default_factory=Counter)
    errors: Counter[str] = field(default_factory=Counter)


class RollbackCampaign:
    """A context manager that runs cases on a deployment that lags and rolls back.

    Args:
        seed: Determines the batches; see `plans.draw_batch`.
        topology: One of `deployments.TOPOLOGIES`.
        max_lag: The longest lag, in seconds.

    Attributes:
        fault_counts: How many faults of each kind were observed. A rollback counts only if the
            former primary's rollback id has changed.
    """

    def __init__(self, seed: int, topology: str, max_lag: float = MAX_LAG) -> None:
        self._max_lag = max_lag
        self.fault_counts: Counter[str] = Counter()
        self._seed = seed
        self._topology = topology

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            stack.callback(sys.setswitchinterval, sys.getswitchinterval())
            sys.setswitchinterval(_SWITCH_INTERVAL)
            self.deployment = Deployment(stack, self._topology, self.fault_counts, self._seed)
            self.server_version = self.deployment.client.server_info()["version"]
            self.kafka = stack.enter_context(Broker())
            rival = MongoClient(self.deployment.uri(), w=1, retryWrites=False, timeoutMS=10_000)
            self.rival = stack.enter_context(rival)[DATABASE]
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self, rollbacks: int) -> Iterator[Report]:
        """Run batches until that many rollbacks have happened, and yield a report after each."""
        for number in count():
            missing = rollbacks - self.fault_counts["rollbacks"]
            if missing <= 0:
                return
            size = min(missing, _ROLLBACKS_PER_BATCH)
            batch = draw_batch(self._seed, number, size, self._max_lag)
            yield _BatchRun(self, batch).run()


class _BatchRun:
    """One batch, with its services and the runs of its cases."""

    def __init__(self, campaign: RollbackCampaign, batch: Batch) -> None:
        self._campaign = campaign
        self._deployment = campaign.deployment
        self._batch = batch
        self._name = random_name(batch.name)  # the broker may be one that outlives the campaign
        self._dead_letters = f"{self._name}.dead"
        self._futures: list[Future] = []
        self._sinks: list[Future] = []
        self._migration: Future | None = None
        self._writes = {
            (case.number, library): WriteRun(case, f"{batch.name}/{case.number}/{library}")
            for case in batch.cases
            if isinstance(case, WriteCase)
            for library in _LIBRARIES
        }
        self._handlers = {
            case.number: HandlerRun(case, batch.name, self._is_transactional(case))
            for case in batch.cases
            if isinstance(case, HandlerCase)
        }

    def run(self) -> Report:
        self._insert_initial_documents()
        self._campaign.kafka.create_topic(self._dead_letters)
        with ExitStack() as stack:
            self._start_services(stack)
            self._prepare_redrives()
            self._threads = stack.enter_context(ThreadPoolExecutor(_MAX_THREADS))
            # If a round fails during its lag, the threads would wait for the majority for ever.
            stack.callback(self._deployment.catch_up)
            for each in self._batch.rounds:
                self._run_round(each)
            for future in self._futures:
                future.result()
            self._deployment.relay.wait_until_delivered()
            with suppress(AssertionError):  # the cases of a stuck consumer are reported
                self._wait_for_consumers()
            self._note_consumed_messages()
        return self._check()

    def _is_transactional(self, case: HandlerCase) -> bool:
        options = self._batch.profiles[case.profile].topic_options
        return case.delivery != "topic" or options.get("transaction", True)

    def _insert_initial_documents(self) -> None:
        runs = [*self._writes.values(), *self._handlers.values()]
        for name in COLLECTIONS:
            own = [run for run in runs if run.case.collection == name]
            documents = [document for run in own for document in run.initial_documents()]
            self._deployment.client[DATABASE][name].insert_many(documents, ordered=False)

    def _start_services(self, stack: ExitStack) -> None:
        campaign = self._campaign
        self._services = []
        for index, profile in enumerate(self._batch.profiles):
            service = Service(
                f"{self._name}.{index}",
                profile,
                self._handlers,
                self._deployment,
                campaign.kafka,
                self._dead_letters,
            )
            self._services.append(stack.enter_context(service))
        for service in self._services:
            stack.callback(service.stop)  # so that they shut down side by side

    def _prepare_redrives(self) -> None:
        for run in self._handlers.values():
            if run.case.delivery == "redrive":
                self._services[run.case.profile].produce(run)
        self._wait_for_consumers()
        with ThreadPoolExecutor() as pool:
            list(pool.map(Service.repair, self._services))

    def _wait_for_consumers(self) -> None:
        for service in self._services:
            eventually(service.is_idle, 5 * PATIENCE, _POLL_INTERVAL)

    def _run_round(self, plan: Round) -> None:
        deployment = self._deployment
        fault_counts = self._campaign.fault_counts
        self._wait_for_stragglers()
        self._clock = clock = _RoundClock(plan.lag_start)
        for case in plan.cases:
            self._start_case(case)
        is_migrating = self._migration is not None and not self._migration.done()
        if plan.moves_chunk and deployment.is_sharded and not is_migrating:
            if deployment.may_migrate_during_lag:
                self._migration = self._start_at(0, deployment.move_chunk)
            else:
                deployment.move_chunk()
        if plan.black_hole:
            start, end = plan.black_hole
            self._start_at(start, partial(deployment.relay.open_black_hole, end - start))

        clock.start(partial(deployment.on_each, plan.shards, RollbackSet.lag))
        clock.sleep_until(plan.lag_end)
        if not plan.rolls_back:
            deployment.on_each(plan.shards, RollbackSet.catch_up)
            fault_counts["catch-ups"] += 1
        elif rollbacks := sum(deployment.on_each(plan.shards, RollbackSet.roll_back)):
            fault_counts["rollbacks"] += 1
            fault_counts["rollbacks of both shards"] += rollbacks == 2

    def _wait_for_stragglers(self) -> None:
        """Let most cases finish. On a slow machine they would pile up, and only ever time out.

        Large sinks all finish, or the next lag would end nearly every one of them with an error.
        """
        wait(self._sinks)
        with suppress(AssertionError):
            eventually(
                lambda: sum(not future.done() for future in self._futures) <= _MAX_STRAGGLERS,
                interval=0.05,
            )

    def _start_case(self, case: Case) -> None:
        service = self._services[case.profile]
        if isinstance(case, WriteCase):
            for library in _LIBRARIES:
                run = self._writes[case.number, library]
                future = self._start_at(case.start, partial(service.write, run, library))
                if case.sink:
                    self._sinks.append(future)
            return
        run = self._handlers[case.number]
        if case.rival_start is not None:
            self._start_at(case.rival_start, partial(run.compete, self._campaign.rival))
        if case.delivery == "topic":
            self._start_at(case.start, partial(service.produce, run))
        elif case.delivery == "redrive":
            wait_for_turn = partial(self._clock.sleep_until, case.start)
            self._start_at(0, partial(service.redrive, run, wait_for_turn))
        else:
            for caller in range(case.callers):
                self._start_at(case.start * (1 + caller / 2), partial(service.call, run))

    def _start_at(self, due: float, action: Callable[[], None]) -> Future:
        clock = self._clock

        def wait_and_act() -> None:
            clock.sleep_until(due)
            action()

        self._futures.append(self._threads.submit(wait_and_act))
        return self._futures[-1]

    def _note_consumed_messages(self) -> None:
        """Report the messages of each consumer that has passed them all."""
        dead = {int(letter.value()) for letter in _read(self._campaign.kafka, self._dead_letters)}
        is_idle = [service.is_idle() for service in self._services]
        for number, run in self._handlers.items():
            if run.case.delivery == "topic" and is_idle[run.case.profile]:
                has_failed = number in dead or run.on_failure_calls
                run.reports.append("failed" if has_failed else "handled")

    def _check(self) -> Report:
        database = self._deployment.client[DATABASE]
        query = {"_id": {"$regex": f"^{self._batch.name}/"}}
        stored = {each["_id"]: each for name in COLLECTIONS for each in database[name].find(query)}
        report = Report(len(self._batch.cases))
        self._check_writes(stored, report)
        self._check_handlers(stored, report)
        for profile, service in zip(self._batch.profiles, self._services, strict=True):
            report.wrong += [
                ("topic: run raised", f"{crash!r} with {profile}") for crash in service.crashes
            ]
        return report

    def _check_writes(self, stored: Mapping[str, dict], report: Report) -> None:
        copies, lost_replies = self._deployment.relay.take_faults()
        self._campaign.fault_counts.update(
            {"late copies": len(copies), "lost replies": lost_replies}
        )
        late_copies = b"".join(copies)
        for (_, library), run in self._writes.items():
            is_complete = run.acknowledged == len(run.case.statements)
            report.outcomes[f"{library} {'acknowledged' if is_complete else 'unknown'}"] += 1
            report.errors.update(f"{library} {name}" for name in run.errors)
            problem = run.find_problem(stored, had_late_copy=run.prefix.encode() in late_copies)
            if run.case.sink:
                verdict = "wrong" if problem else "right" if is_complete else "error"
                report.outcomes[f"sink with {run.case.sink}: {library} {verdict}"] += 1
            if problem is None:
                continue
            when = "after a redelivery" if run.errors else "at the first delivery"
            kind = f"{run.case.sink or run.case.program}: acknowledged {when}, but not stored"
            wrong = report.wrong_with_pymongo if library == "pymongo" else report.wrong
            wrong.append((kind, self._describe(run.case, problem)))

    def _check_handlers(self, stored: Mapping[str, dict], report: Report) -> None:
        hot_payments: Counter[int | None] = Counter()
        for run in self._handlers.values():
            case = run.case
            payments = run.count_in(stored, "payments")
            hot_payments[case.hot_document] += payments
            if not run.is_transactional:
                outcome = "without a transaction"
            else:
                outcome = (
                    "paid" if payments else "failed" if "failed" in run.reports else "declined"
                )
            report.outcomes[f"{case.delivery} {outcome}"] += 1
            report.errors.update(f"{case.delivery} {name}" for name in run.errors)
            if problem := run.find_problem(stored):
                history = f"{run.reports}, on_failure {run.on_failure_calls}, errors {run.errors}"
                report.wrong.append((f"{case.delivery}: {problem}", self._describe(case, history)))
        for number in range(HOT_DOCUMENTS):
            found = stored.get(hot_id(self._batch.name, number), {}).get("n", 0)
            if found != hot_payments[number]:
                details = f"{found} in {HOT_COLLECTION} for {hot_payments[number]} payments"
                report.wrong.append(("hot document: miscounted", details))

    def _describe(self, case: Case, problem: str) -> str:
        return f"{problem}; batch {self._batch.name}, {case}, {self._batch.profiles[case.profile]}"


class _RoundClock:
    """The seconds since a round began. It stands still while the lag is being put in place.

    On a slow machine, cases that are planned for the lag would otherwise finish before it.
    """

    def __init__(self, lag_start: float) -> None:
        self._lag_start = lag_start
        self._zero_before_lag: Future[float] = Future()
        self._zero_during_lag: Future[float] = Future()

    def start(self, begin_lag: Callable[[], object]) -> None:
        """Run the round up to the start of its lag."""
        self._zero_before_lag.set_result(time.monotonic())
        time.sleep(self._lag_start)
        try:
            begin_lag()
        finally:
            self._zero_during_lag.set_result(time.monotonic() - self._lag_start)

    def sleep_until(self, seconds: float) -> None:
        zero = self._zero_before_lag if seconds < self._lag_start else self._zero_during_lag
        time.sleep(max(0, zero.result() + seconds - time.monotonic()))


def _read(kafka: Broker, topic: str) -> Iterator:
    """Yield the messages of a topic with one partition."""
    settings = {"group.id": "reader", "enable.partition.eof": True, "log_level": 0}
    with closing(Consumer({"bootstrap.servers": kafka.address, **settings})) as consumer:
        consumer.assign([TopicPartition(topic, 0, OFFSET_BEGINNING)])
        while not (message := eventually(lambda: consumer.consume(1, 1.0))[0]).error():
            yield message
