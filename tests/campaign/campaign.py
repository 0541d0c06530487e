"""Runs cases in batches: starts the servers, supervises the workers and checks the results."""

from __future__ import annotations

import contextlib
import json
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Self

from gridfs import GridFSBucket
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from saferetry._demo.mongod import Mongod
from saferetry._demo.process import LabError
from tests.campaign import cold_starts
from tests.campaign.handlers import ASYNC, SYNC
from tests.campaign.jobs import Job, Variant
from tests.campaign.network import FaultProxy
from tests.campaign.oracle import Report, compare_with_reference
from tests.campaign.plans import KILLABLE_WORKERS, WORKERS
from tests.support.replica_set import ReplicaSet

_BATCH_SIZE = 2_000  # cases that are checked together
_RESUME_INTERVAL = 1.0  # the longest that a worker stays suspended, in seconds
_FAILOVER_INTERVAL = 15.0  # seconds
_GRACE_PERIOD = 5.0  # seconds for transactions to end after the workers have exited
_OPEN_TRANSACTIONS = [
    {"$currentOp": {"allUsers": True, "idleSessions": True}},
    {"$match": {"transaction.parameters.autocommit": False}},
]

_Processes = dict[subprocess.Popen[bytes], Job]


class Campaign:
    """A context manager that runs cases on a replica set behind fault-injecting proxies.

    Args:
        seed: Determines the cases; see `plans.draw_plan`.
        nodes: The size of the replica set. With three, the primary periodically steps down or is
            killed.
        stall_timeout: Seconds without a line in its log after which a worker counts as stuck.
        control_share: The fraction of cases that also run on PyMongo with a retry loop.

    Attributes:
        fault_counts: How many faults of each kind have been injected.
    """

    def __init__(
        self, seed: int, *, nodes: int = 1, stall_timeout: float = 60.0, control_share: float = 0.1
    ) -> None:
        self.nodes = nodes
        self.fault_counts: Counter[str] = Counter()
        self._seed = seed
        self._stall_timeout = stall_timeout
        self._control_share = control_share
        self._killed_app_names: set[str] = set()
        self._last_failover = time.monotonic()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="campaign-")))
            self._replica_set = ReplicaSet(self.nodes)
            # Replace the default proxies before the replica set starts them.
            self._replica_set._proxies = {
                member.port: FaultProxy(member.port, self._folder, self.fault_counts)
                for member in self._replica_set.members
            }
            stack.enter_context(self._replica_set)
            self._other_cluster = stack.enter_context(Mongod())
            self._client = stack.enter_context(MongoClient(self._replica_set.uri, w="majority"))
            self.server_version = self._client.server_info()["version"]
            self._client.admin.command("createUser", "worker", pwd="worker", roles=["root"])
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

    def _run_batch(self, start: int, stop: int, focus: str) -> Report:
        self._reset()
        job = Job(
            seed=self._seed,
            focus=focus,
            variant=Variant.SAFERETRY,
            uri=self._replica_set.uri.replace("://", "://worker:worker@"),
            other_cluster_uri=self._other_cluster.uri,
            folder=str(self._folder),
            start=start,
            stop=stop,
        )
        control_count = int(len(job.cases) * self._control_share)
        control_job = replace(job, variant=Variant.CONTROL, stop=start + control_count)
        worker_jobs = []
        for worker in range(len(WORKERS)):
            worker_jobs.append(replace(job, worker=worker))
            if self._control_share:
                worker_jobs.append(replace(control_job, worker=worker))

        starts = []
        if not focus:
            starts = cold_starts.draw(self._seed, job.cases, self._replica_set.uri, job.folder)
        # Cold starts run one at a time, during the workers' faults and failovers.
        with ThreadPoolExecutor(1) as pool:
            outputs = pool.map(cold_starts.run, starts)
            self._run_workers(worker_jobs, with_failovers=self.nodes > 1)
        problems = [
            cold_starts.find_problem(self._client, cold_start, output)
            for cold_start, output in zip(starts, outputs, strict=True)
        ]
        abandoned = self._find_abandoned_transactions()

        self._run_reference(job)
        return replace(
            compare_with_reference(self._client, job),
            abandoned_transactions=abandoned,
            cold_starts=len(starts),
            failed_cold_starts=[problem for problem in problems if problem],
            control=compare_with_reference(self._client, control_job),
        )

    def _reset(self) -> None:
        """Discard the data and logs of the previous batch, and prepare the databases."""
        # An open transaction from the previous batch would block dropDatabase.
        self._client.admin.command("killAllSessions", [])
        for variant in Variant:
            database = self._client[variant.value]
            self._client.drop_database(database)
            for collection in ("calls", "lines", "orders"):
                database[collection].create_index("case")
            # The first upload creates the bucket's indexes.
            GridFSBucket(database).upload_from_stream_with_id(-1, "first", b"text")
        for log in self._folder.glob("*.log"):
            log.unlink()
        # No case may pass by waiting for the server to expire an abandoned transaction.
        self._client.admin.command("setParameter", 1, transactionLifetimeLimitSeconds=600)

    def _run_reference(self, job: Job) -> None:
        """Run each case of a job once on PyMongo, connected directly to the primary."""
        uri = f"mongodb://127.0.0.1:{self._replica_set.primary().port}/?directConnection=true"
        jobs = [
            replace(job, variant=Variant.REFERENCE, uri=uri, worker=WORKERS.index(api))
            for api in (SYNC, ASYNC)
        ]
        self._run_workers(jobs, with_failovers=False)

    def _find_abandoned_transactions(self) -> list[str]:
        """Describe the transactions that stay open although their worker was not killed."""
        deadline = time.monotonic() + _GRACE_PERIOD
        while True:
            abandoned = [
                f"{operation.get('appName')} {operation['lsid']['id']} {operation['transaction']}"
                for operation in self._client.admin.aggregate(_OPEN_TRANSACTIONS)
                if operation.get("appName") not in self._killed_app_names
            ]
            if not abandoned or time.monotonic() > deadline:
                return abandoned
            time.sleep(0.1)

    def _run_workers(self, jobs: list[Job], *, with_failovers: bool) -> None:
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
                if with_failovers and time.monotonic() - self._last_failover > _FAILOVER_INTERVAL:
                    # A member may still be recovering from the previous failover.
                    with contextlib.suppress(LabError):
                        self._fail_over()
                    self._last_failover = time.monotonic()
                self._reap_workers(running)
        finally:
            for process in running:
                process.kill()
                process.wait()

    def _change_price(self) -> None:
        """Act as the concurrent writer for the handler `reads_what_others_change`."""
        prices = self._client[Variant.SAFERETRY.value].prices
        with contextlib.suppress(PyMongoError):
            prices.update_one({"_id": "changing"}, {"$inc": {"price": 1}}, upsert=True)

    def _reap_workers(self, running: _Processes) -> None:
        """Remove workers that have exited from `running`, and restart those that were killed."""
        for process, job in list(running.items()):
            status = process.poll()
            if status is None:
                continue
            del running[process]
            if status == -signal.SIGKILL:
                self._killed_app_names.add(job.app_name)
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
                    raise TimeoutError(f"{job.app_name} is stuck")
                # An asynchronous exception can leave one of PyMongo's locks held forever. An
                # operator would restart such a process.
                process.kill()
                self.fault_counts["restarted"] += 1

    def _fail_over(self) -> None:
        """Force an election, alternately by a step-down and by killing the primary."""
        self.fault_counts["failovers"] += 1
        if self.fault_counts["failovers"] % 2:
            self._replica_set.step_down()
            return
        old_primary = self._replica_set.primary()
        old_primary.kill()
        self._replica_set.primary()  # waits for the election
        old_primary.restart()


def _start_worker(job: Job) -> subprocess.Popen[bytes]:
    job.log_path.touch()
    command = [sys.executable, "-m", "tests.campaign.worker", json.dumps(asdict(job))]
    # In a shared process group, a suspended worker could make the kernel send SIGHUP.
    return subprocess.Popen(command, start_new_session=True)
