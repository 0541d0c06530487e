"""Runs cases in batches: starts the servers, supervises the workers and checks the results."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

import pymongo
from gridfs import GridFSBucket
from pymongo.errors import PyMongoError

from saferetry._tools.lab.mongod import Mongod
from tests.suites.campaign import cold_starts
from tests.suites.campaign.deployments import (
    Deployment,
    Disruption,
    ReplicaSetDeployment,
    ShardedDeployment,
)
from tests.suites.campaign.handlers import ASYNC, SYNC
from tests.suites.campaign.jobs import Job, Variant
from tests.suites.campaign.open_transactions import OpenTransactions
from tests.suites.campaign.oracle import Report, compare_with_reference, find_unreplicated_successes
from tests.suites.campaign.plans import KILLABLE_WORKERS, WORKERS

_BATCH_SIZE = 2_000  # cases that are checked together
_MIN_BATCH_SIZE = 100
_FAULTS_PER_CASE = 1.8  # slightly below the average
_RESUME_INTERVAL = 1.0  # the longest that a worker stays suspended, in seconds
_RECOVERY_PERIOD = 5.0  # seconds after a restart, so that no call has to outlast two
_EXPIRY_INTERVAL = 2.0  # seconds

_Processes = dict[subprocess.Popen[bytes], Job]


class Campaign:
    """A context manager that runs cases on a deployment behind fault-injecting proxies.

    Args:
        seed: Determines the cases; see `plans.draw_plan`.
        nodes: The size of the replica set; see `ReplicaSetDeployment`.
        sharded: Whether to use a `ShardedDeployment` instead.
        restarts: Whether each batch includes restarts of all servers.
        stall_timeout: Seconds without a line in its log after which a worker counts as stuck.
        control_share: The fraction of cases that also run on PyMongo with a retry loop.

    Attributes:
        fault_counts: How many faults of each kind have been injected.
        transactions: Those that are open on the servers.
    """

    def __init__(
        self,
        seed: int,
        *,
        nodes: int = 1,
        sharded: bool = False,
        restarts: bool = True,
        stall_timeout: float = 60.0,
        control_share: float = 0.1,
    ) -> None:
        self.fault_counts: Counter[str] = Counter()
        self._seed = seed
        self._nodes = nodes
        self._is_sharded = sharded
        self._has_restarts = restarts
        self._stall_timeout = stall_timeout
        self._control_share = control_share
        self._unreplicated_successes: dict[int, str] = {}

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="campaign-")))
            self.deployment = self._deploy(stack)
            self.transactions = OpenTransactions(
                self.deployment, self._folder, is_sharded=self._is_sharded
            )
            self._other_cluster = stack.enter_context(Mongod())
            self._client = self.deployment.client
            self.server_version = self._client.server_info()["version"]
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self, first: int, count: int, focus: str = "") -> Iterator[Report]:
        """Run `count` cases from number `first` on, and yield a report after each batch.

        Raises:
            RuntimeError: A worker crashed.
            TimeoutError: A worker is stuck.
        """
        stop = first + count
        for start in range(first, stop, _BATCH_SIZE):
            yield self._run_batch(start, min(start + _BATCH_SIZE, stop), focus)

    def run_until(self, faults: int, focus: str = "") -> Iterator[Report]:
        """Like `run`, from the first case on until that many faults have been observed."""
        start = 0
        while (missing := faults - self.fault_counts.total()) > 0:
            count = min(max(int(missing / _FAULTS_PER_CASE), _MIN_BATCH_SIZE), _BATCH_SIZE)
            yield self._run_batch(start, start + count, focus)
            start += count

    def _deploy(self, stack: ExitStack) -> Deployment:
        if self._is_sharded:
            return ShardedDeployment(stack, self._folder, self.fault_counts, self._seed)
        return ReplicaSetDeployment(
            stack, self._folder, self.fault_counts, self._nodes, self._check_durability
        )

    def _run_batch(self, start: int, stop: int, focus: str) -> Report:
        self._reset()
        job = Job(
            seed=self._seed,
            focus=focus,
            variant=Variant.SAFERETRY,
            uri=self.deployment.uri,
            has_failovers=self._has_restarts or bool(self.deployment.disruptions),
            is_sharded=self._is_sharded,
            other_cluster_uri=self._other_cluster.uri,
            folder=str(self._folder),
            start=start,
            stop=stop,
        )
        self._job = job
        control_count = int(len(job.cases) * self._control_share)
        control_job = replace(job, variant=Variant.CONTROL, stop=start + control_count)
        worker_jobs = []
        for worker in range(len(WORKERS)):
            worker_jobs.append(replace(job, worker=worker))
            if self._control_share:
                worker_jobs.append(replace(control_job, worker=worker))

        starts = []
        if not focus:
            starts = cold_starts.draw(self._seed, job.cases, job.uri, job.folder)
        # Cold starts run one at a time, during the workers' faults and failovers.
        with ThreadPoolExecutor(1) as pool:
            outputs = pool.map(cold_starts.run, starts)
            with self._disrupting():
                self._run_workers(worker_jobs)
        problems = [
            cold_starts.find_problem(self._client, cold_start, output)
            for cold_start, output in zip(starts, outputs, strict=True)
        ]
        abandoned = self.transactions.find_abandoned()

        self._run_reference(job)
        report = compare_with_reference(self._client, job)
        return replace(
            report,
            failed_cases=report.failed_cases | self._unreplicated_successes,
            abandoned_transactions=abandoned,
            cold_starts=len(starts),
            failed_cold_starts=[problem for problem in problems if problem],
            control=compare_with_reference(self._client, control_job),
        )

    def _reset(self) -> None:
        """Discard the data and logs of the previous batch, and prepare the databases."""
        self._unreplicated_successes.clear()
        self.transactions.abort_all()  # one from the previous batch would block dropDatabase
        self.transactions.killed_workers.clear()  # each batch uses the same names
        self.transactions.prolong()
        for variant in Variant:
            self._client.drop_database(variant.value)
        self.deployment.distribute_collections()
        for variant in Variant:
            database = self._client[variant.value]
            for collection in ("calls", "lines", "orders"):
                database[collection].create_index("case")
            # The first upload creates the bucket's indexes.
            GridFSBucket(database).upload_from_stream_with_id(-1, "first", b"text")
        for log in self._folder.glob("*.log"):
            log.unlink()

    @contextlib.contextmanager
    def _disrupting(self) -> Iterator[None]:
        """Disrupt the deployment in the background, from the first fault on.

        The restarts of all servers come first. They end every transaction, so later ones would
        hide those that were abandoned.
        """
        finished = threading.Event()
        earlier_faults = self.fault_counts.total()

        def restart() -> None:
            while self.fault_counts.total() == earlier_faults and not finished.wait(0.1):
                pass
            for cleanly in (False, True) if self._has_restarts else ():
                if not finished.is_set():
                    self.deployment.restart_all(cleanly=cleanly)
                    self.fault_counts["restarts of all servers"] += 1
                    self.transactions.prolong()
                    finished.wait(_RECOVERY_PERIOD)

        def repeat(disruption: Disruption) -> None:
            restarts.result()
            while not finished.is_set():
                disruption.action()
                finished.wait(disruption.interval)

        expiry = Disruption(self.transactions.expire, _EXPIRY_INTERVAL)
        with ThreadPoolExecutor() as pool:
            restarts = pool.submit(restart)
            results = pool.map(repeat, [*self.deployment.disruptions, expiry])
            try:
                yield
            finally:
                finished.set()
            # These raise if a server did not come back.
            restarts.result()
            list(results)

    def _check_durability(self) -> None:
        self._unreplicated_successes |= find_unreplicated_successes(self._client, self._job)

    def _run_reference(self, job: Job) -> None:
        """Run each case of a job once on PyMongo, bypassing the proxies."""
        uri = self.deployment.direct_uri()
        jobs = [
            replace(job, variant=Variant.REFERENCE, uri=uri, worker=WORKERS.index(api))
            for api in (SYNC, ASYNC)
        ]
        self._run_workers(jobs)

    def _run_workers(self, jobs: list[Job]) -> None:
        """Start a process for each job, and supervise them until all have finished."""
        running = {_start_worker(job): job for job in jobs}
        try:
            last_resume = time.monotonic()
            while running:
                time.sleep(0.02)
                self._change_price()
                if time.monotonic() - last_resume > _RESUME_INTERVAL:
                    last_resume = time.monotonic()
                    self._unblock_workers(running)
                self._reap_workers(running)
        finally:
            for process in running:
                process.kill()
                process.wait()

    def _change_price(self) -> None:
        """Act as the concurrent writer for the handler `reads_what_others_change`."""
        prices = self._client[Variant.SAFERETRY.value].prices
        # The timeout keeps an outage from holding up the supervision of the workers.
        with contextlib.suppress(PyMongoError), pymongo.timeout(_RESUME_INTERVAL):
            prices.update_one({"_id": "changing"}, {"$inc": {"price": 1}}, upsert=True)

    def _reap_workers(self, running: _Processes) -> None:
        """Remove workers that have exited from `running`, and restart those that were killed."""
        for process, job in list(running.items()):
            status = process.poll()
            if status is None:
                continue
            del running[process]
            if status == -signal.SIGKILL:
                self.transactions.killed_workers.add(job.app_name)
                restarted = replace(job, restarts=job.restarts + 1)
                running[_start_worker(restarted)] = restarted
            elif status:
                raise RuntimeError(f"a worker exited with status {status}")

    def _unblock_workers(self, running: _Processes) -> None:
        """Resume suspended workers, and kill those that are stuck after an interruption."""
        for process, job in running.items():
            process.send_signal(signal.SIGCONT)
            if time.time() - job.log_path.stat().st_mtime > self._stall_timeout:
                if job.worker not in KILLABLE_WORKERS or not self.fault_counts["interrupted"]:
                    raise TimeoutError(self._describe_stall(process, job))
                # An asynchronous exception can leave one of PyMongo's locks held forever. An
                # operator would restart such a process.
                process.kill()
                self.fault_counts["restarted"] += 1

    def _describe_stall(self, process: subprocess.Popen[bytes], job: Job) -> str:
        """End a stuck worker, which prints its threads' stacks, and return what may explain it."""
        transactions = "\n".join(self.transactions.describe_all())
        process.send_signal(signal.SIGUSR1)
        process.wait()
        events = "\n".join(job.log_path.read_text().splitlines()[-20:])
        return (
            f"{job.app_name} is stuck; its stacks are on stderr. Its last events:\n{events}\n"
            f"Killed workers: {sorted(self.transactions.killed_workers)}\n"
            f"Open transactions:\n{transactions}"
        )


def _start_worker(job: Job) -> subprocess.Popen[bytes]:
    job.log_path.touch()
    command = [sys.executable, "-m", "tests.suites.campaign.worker", json.dumps(asdict(job))]
    # In a shared process group, a suspended worker could make the kernel send SIGHUP.
    return subprocess.Popen(command, start_new_session=True)
