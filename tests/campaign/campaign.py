"""Runs records in parts: starts the workers, lets happen what befalls them, and judges what is left."""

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
from typing import Any, Self

from gridfs import GridFSBucket
from pymongo import MongoClient
from pymongo.errors import PyMongoError

from saferetry._demo.mongod import Mongod
from saferetry._demo.process import LabError
from tests.campaign import cold_starts
from tests.campaign.network import Network
from tests.campaign.oracle import Outcome, judge
from tests.campaign.plans import MORTAL, WORKERS, Job
from tests.support.replica_set import ReplicaSet

_PART = 2_000  # records that are judged together
_STOPPED = 1.0  # seconds that a process stands still at most
_FAILOVER = 15.0  # seconds between two
_FAIR = 5.0  # seconds in which what the workers have begun on the server must end
_OPEN_TRANSACTIONS: list[dict[str, Any]] = [
    {"$currentOp": {"allUsers": True, "idleSessions": True}},
    {"$match": {"transaction.parameters.autocommit": False}},
]


class Campaign:
    """Servers, the network before them, and the records that are run on them while the context is open.

    Args:
        seed: draws the records, see `plan`.
        nodes: of the replica set. Where there are three, the primary steps down or is killed now and then.
        patience: seconds without an end of any call after which a worker is stuck.
        beside: the share of the records that plain PyMongo with a retry loop does too.
    """

    def __init__(
        self, seed: int, *, nodes: int = 1, patience: float = 60.0, beside: float = 0.1
    ) -> None:
        self._seed, self._nodes, self._patience, self._beside = seed, nodes, patience, beside
        self.seen: Counter[str] = Counter()  # how many faults of each kind took place
        self._killed: set[str] = set()  # names of workers
        self._failed_over = time.monotonic()

    def __enter__(self) -> Self:
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(TemporaryDirectory(prefix="campaign-")))
            self._servers = ReplicaSet(self._nodes)
            ways = {
                member.port: Network(member.port, self._folder, self.seen)
                for member in self._servers.members
            }
            self._servers._proxies = ways  # type: ignore[assignment]  # in place of the lab's proxies
            stack.enter_context(self._servers)
            self._elsewhere = stack.enter_context(Mongod())
            self._client = stack.enter_context(
                MongoClient[dict[str, Any]](self._servers.uri, w="majority")
            )
            self.version = self._client.server_info()["version"]
            self._client.admin.command("createUser", "worker", pwd="worker", roles=["root"])
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self._stack.close()

    def run(self, first: int, count: int, focus: str = "") -> Iterator[Outcome]:
        """Run records, and tell of each part as soon as it is judged."""
        for start in range(first, first + count, _PART):
            yield self._run_part(start, min(start + _PART, first + count), focus)

    def _run_part(self, first: int, end: int, focus: str) -> Outcome:
        self._client.admin.command(
            "killAllSessions", []
        )  # what is left of another part would hold up the next line
        for name in ("once", "plain", "undisturbed"):
            self._client.drop_database(name)
            for collection in ("calls", "lines", "orders"):
                self._client[name][collection].create_index("record")
            GridFSBucket(self._client[name]).upload_from_stream_with_id(
                -1, "first", b"text"
            )  # makes the bucket's indexes
        for log in self._folder.glob("*.log"):
            log.unlink()
        self._client.admin.command(
            "setParameter", 1, transactionLifetimeLimitSeconds=600
        )  # nobody shall wait for that
        uri = self._servers.uri.replace("://", "://worker:worker@")
        job = Job(
            self._seed, focus, 0, "once", uri, self._elsewhere.uri, str(self._folder), (first, end)
        )
        beside = replace(
            job, way="plain", numbers=(first, first + int((end - first) * self._beside))
        )
        jobs = (job, beside)[: 2 if self._beside else 1]
        starts = (
            []
            if focus
            else cold_starts.draw(
                self._seed, range(first, end), self._servers.uri, str(self._folder)
            )
        )
        with ThreadPoolExecutor(
            1
        ) as pool:  # one after another, during the workers' faults and failovers
            outcomes = pool.map(cold_starts.run, starts)
            self._work(
                [replace(each, worker=worker) for worker in range(len(WORKERS)) for each in jobs]
            )
        problems = [
            cold_starts.problem(self._client, *each) for each in zip(starts, outcomes, strict=True)
        ]
        left_open = self._left_open()
        directly = f"mongodb://127.0.0.1:{self._servers.primary().port}/?directConnection=true"
        alone = replace(job, way="undisturbed", uri=directly)
        self._work([replace(alone, worker=WORKERS.index(kind)) for kind in ("threads", "tasks")])
        return replace(
            judge(self._client, job),
            left_open=left_open,
            cold_starts=len(starts),
            wrong_cold_starts=list(filter(None, problems)),
            plain=judge(self._client, beside),
        )

    def _left_open(self) -> list[str]:
        """Return the transactions that are left open by workers that were not killed."""
        until = time.monotonic() + _FAIR
        while True:
            open_now = self._client.admin.aggregate(_OPEN_TRANSACTIONS)
            found = [each for each in open_now if each.get("appName") not in self._killed]
            if not found or time.monotonic() > until:
                return [
                    f"{each.get('appName')} {each['lsid']['id']} {each['transaction']}"
                    for each in found
                ]
            time.sleep(0.1)

    def _work(self, jobs: list[Job]) -> None:
        """Start workers, and start those again that die, until all are done."""
        at_work = {_start(job): job for job in jobs}
        try:
            continued = time.monotonic()
            while at_work:
                time.sleep(0.02)
                with contextlib.suppress(PyMongoError):
                    self._client.once.prices.update_one(
                        {"_id": "changing"}, {"$inc": {"price": 1}}, upsert=True
                    )
                if time.monotonic() - continued > _STOPPED:
                    continued = time.monotonic()
                    self._look_after(at_work)
                if (
                    self._nodes > 1
                    and jobs[0].way == "once"
                    and time.monotonic() - self._failed_over > _FAILOVER
                ):
                    with contextlib.suppress(LabError):  # a member is still busy with the last one
                        self._fail_over()
                    self._failed_over = time.monotonic()
                for process, job in list(at_work.items()):
                    if (code := process.poll()) is not None:
                        del at_work[process]
                        if code == -signal.SIGKILL:
                            self._killed |= {job.app_name}
                            at_work[_start(replace(job, life=job.life + 1))] = replace(
                                job, life=job.life + 1
                            )
                        elif code:
                            raise RuntimeError(f"a worker ended with {code}")
        finally:
            for process in at_work:
                process.kill()
                process.wait()

    def _look_after(self, at_work: dict[subprocess.Popen[bytes], Job]) -> None:
        """Let those go on that stand still, and kill those that are stuck."""
        for process, job in at_work.items():
            process.send_signal(signal.SIGCONT)
            if time.time() - job.log.stat().st_mtime > self._patience:
                if job.worker not in MORTAL or not self.seen["interrupted"]:
                    raise TimeoutError(f"{job.app_name} is stuck")
                process.kill()  # an interruption can leave a lock of the driver's taken for ever: someone would do so
                self.seen["restarted"] += 1

    def _fail_over(self) -> None:
        self.seen["failovers"] += 1
        if self.seen["failovers"] % 2:
            return self._servers.step_down()
        (primary := self._servers.primary()).kill()
        self._servers.primary()
        return primary.restart()


def _start(job: Job) -> subprocess.Popen[bytes]:
    job.log.touch()
    command = [sys.executable, "-m", "tests.campaign.worker", json.dumps(asdict(job))]
    return subprocess.Popen(
        command, start_new_session=True
    )  # else the kernel may hang up on one that stands still
