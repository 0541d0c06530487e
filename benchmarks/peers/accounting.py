"""Account for the time between each batch and its floor, in µs for each message.

Each consumer runs as in `benchmarks.peers.floors`, with a stopwatch around the functions that get a
whole batch. The figures are means over the rounds, so that they add up.

The first table divides the client's CPU time among its jobs. The second divides the elapsed time as
an average worker spends it. A wait in a command includes that for the GIL after its reply.
"""

from __future__ import annotations

import argparse
import functools
import json
import statistics
import time
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import replace
from itertools import batched, chain
from multiprocessing.synchronize import Event
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pymongo
from pymongo.client_session import ClientSession
from pymongo.collection import Collection
from pymongo.cursor import Cursor
from pymongo.synchronous.mongo_client import _ClientConnectionRetryable

from benchmarks import consumers
from benchmarks.backlog import Comparison, Variant, add_options
from benchmarks.consumers import Job
from benchmarks.peers import by_hand
from benchmarks.peers.floors import FLOORS, add_time_limit, run_rounds
from benchmarks.peers.stopwatch import COLLECTOR, Stopwatch
from benchmarks.relay import NETWORKS, mongodb_uris
from benchmarks.workloads import PARTITIONS, UPSERT
from saferetry._client.driver.bulk import Bulk
from saferetry._client.driver.hooks import ClientHooks
from saferetry._engine.transaction.replay import log
from saferetry._handlers.identity.messages import MessageSnapshot
from saferetry._worker.consumer.polling.consumer import GroupConsumer
from saferetry._worker.consumer.processing.batch import MessageBatch
from saferetry._worker.consumer.processing.batch_keys import BatchKeys
from saferetry._worker.consumer.processing.buffer import MessageBuffer
from saferetry._worker.consumer.processing.partition import Partition
from tests.support.broker import Broker
from tests.support.kraft import KraftCluster

_FETCHING = "Fetching and supervision"  # all that the process does outside the stages
_HANDLER = "Decoding and the handler"
_DRIVER = "PyMongo"
_REST = "The rest of a batch"
_CLIENT = "Client CPU time"

_STAGES: Mapping[str, Sequence[tuple[object, str]]] = {
    "Buffering": [
        (GroupConsumer, "_buffer"),
        (MessageBuffer, "peek"),
        (MessageBuffer, "remove_below"),
    ],
    _HANDLER: [
        (MessageBatch, "decode"),
        (consumers, "upsert_decoded"),
        (by_hand, "decode"),
        (by_hand, "upsert_decoded"),
    ],
    "Keys and hashes": [(BatchKeys, "derive"), (by_hand, "new_records")],
    "Copies for a replay or a rerun": [
        (Bulk, "detach"),
        (Bulk, "rewind"),
        (log, "observe_reply"),
        (log.StatementLog, "free"),
        (MessageSnapshot, "__init__"),
        (MessageSnapshot, "restore"),
    ],
    _DRIVER: [
        (Collection, "bulk_write"),
        (Collection, "insert_many"),
        (Collection, "update_one"),
        (Cursor, "to_list"),
        (ClientSession, "commit_transaction"),
        (pymongo.MongoClient, "_retry_internal"),
        (_ClientConnectionRetryable, "_read"),  # the lookup of the keys has saferetry's own loop
    ],
    _REST: [(ClientHooks, "_retry_internal")],
}
_BATCHES = [(Partition, "process"), (by_hand, "store_with_keys"), (by_hand, "store_without_keys")]

_WORKING = "Working"
_IN_COMMANDS = "Waiting in commands"
_IN_BATCHES = "Other waits: the GIL or a core"
_BETWEEN = "Outside batches"  # mostly the first fetch, and the observer's last check
_ELAPSED = "Elapsed time"


class _Ledger:
    """Times the consumers of one process.

    Attributes:
        workload: `UPSERT`, with its handler timed.
    """

    def __init__(self) -> None:
        self._stopwatch = stopwatch = Stopwatch()
        self._orders: list[int] = []  # the length of each bulk write
        self._batches: list[tuple[float, float]] = []  # the CPU time and the length of each
        self._readings: list[tuple[int, Counter[str]]] = []  # the orders and the totals after each
        self.workload = replace(UPSERT, store_many=stopwatch.timed(UPSERT.store_many, _HANDLER))
        by_hand.UPSERT = self.workload
        for stage, functions in _STAGES.items():
            for owner, name in functions:
                setattr(owner, name, stopwatch.timed(getattr(owner, name), stage))
        for owner, name in _BATCHES:
            setattr(owner, name, self._as_batch(stopwatch.timed(getattr(owner, name), _REST)))
        Collection.bulk_write = self._counting(Collection.bulk_write)

    def take_seconds(self, workers: int) -> dict[str, float]:
        """Return the totals of the latest run's backlog for each message, and start afresh."""
        orders = sum(self._orders)
        before = [totals for count, totals in self._readings if count <= PARTITIONS][-1]
        # Other workers may still be committing when the first has seen the last order.
        after = [totals for count, totals in self._readings if count == orders][:workers][-1]
        self._orders.clear()
        self._batches.clear()
        self._readings.clear()
        return {name: (after[name] - before[name]) / (orders - PARTITIONS) for name in after}

    def _counting(self, bulk_write: Callable[..., Any]) -> Callable[..., Any]:
        def counting(collection: Collection, requests: list[Any], **options: Any) -> Any:
            result = bulk_write(collection, requests, **options)
            if collection.name == "orders":
                self._orders.append(len(requests))
            return result

        return counting

    def _as_batch(self, function: Callable[..., None]) -> Callable[..., None]:
        def run(*arguments: Any) -> None:
            cpu, started = time.thread_time(), time.perf_counter()
            function(*arguments)
            self._batches.append((time.thread_time() - cpu, time.perf_counter() - started))
            self._readings.append((sum(self._orders), self._totals()))

        return run

    def _totals(self) -> Counter[str]:
        seconds = self._stopwatch.read()
        totals = seconds.cpu
        totals[_FETCHING] = time.process_time() - totals.total()
        totals[_CLIENT] = totals.total()
        working, length = map(sum, zip(*self._batches, strict=True))
        totals[_WORKING] = working
        totals[_IN_COMMANDS] = seconds.waiting[_DRIVER]
        totals[_IN_BATCHES] = length - working - seconds.waiting[_DRIVER]
        return totals


_ledger = functools.cache(_Ledger)  # the functions are wrapped once in each variant's process


def _consume(consume: Callable[[Job, Event], None], output: Path, job: Job, stop: Event) -> None:
    ledger = _ledger()
    consume(replace(job, workload=ledger.workload), stop)
    with output.open("a") as file:
        print(json.dumps({"uri": job.uri, "seconds": ledger.take_seconds(job.workers)}), file=file)


def _column(
    comparison: Comparison, variant: Variant, network: str, runs: list[dict[str, float]]
) -> Counter[str]:
    """Return a variant's seconds for each message."""
    column = Counter({name: statistics.mean(run.get(name, 0) for run in runs) for name in runs[-1]})
    column["mongod's CPU time"] = statistics.mean(comparison.server_cpu[variant][network])
    column[_ELAPSED] = statistics.mean(1 / rate for rate in comparison.rates[variant][network])
    column[_BETWEEN] = column[_ELAPSED]
    for name in (_WORKING, _IN_COMMANDS, _IN_BATCHES):
        column[name] /= variant.workers
        column[_BETWEEN] -= column[name]
    return column


def _print_tables(network: str, columns: Sequence[Counter[str]]) -> None:
    """Print the columns, of which each second one is the floor of its predecessor."""
    cpu = [_FETCHING, *_STAGES, COLLECTOR, _CLIENT, "mongod's CPU time"]
    elapsed = [_WORKING, _IN_COMMANDS, _IN_BATCHES, _BETWEEN, _ELAPSED]
    headings = ["batch", "2 workers", "key=", "key=, 2 workers"]
    for names in (cpu, elapsed):
        print(f"\n{network + ', batch / floor':40}" + "".join(f"{x:>16}" for x in headings))
        for name in names:
            pairs = batched((f"{1e6 * column[name]:.1f}" for column in columns), 2, strict=True)
            print(f"{name:40}" + "".join(f"{' / '.join(pair):>16}" for pair in pairs))


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.peers.accounting", description=__doc__
    )
    add_options(parser)
    add_time_limit(parser)
    options = parser.parse_args()
    deadline = time.monotonic() + options.time_limit
    with (
        TemporaryDirectory() as folder,
        Broker(KraftCluster(1)) as broker,
        mongodb_uris(options.nodes) as uris,
    ):
        outputs: dict[Variant, Path] = {}
        for variant in chain.from_iterable(FLOORS.items()):
            output = Path(folder, str(len(outputs)))
            consume = functools.partial(_consume, variant.consume, output)
            outputs[replace(variant, consume=consume)] = output
        with closing(Comparison(list(outputs), broker, uris, options.scale)) as comparison:
            comparison.warm_up()
            run_rounds(comparison, options.rounds, deadline)
        for network in NETWORKS:
            columns = []
            for variant, output in outputs.items():
                _warm_up, *lines = map(json.loads, output.read_text().splitlines())
                runs = [line["seconds"] for line in lines if line["uri"] == uris[network]]
                columns.append(_column(comparison, variant, network, runs))
            _print_tables(network, columns)


if __name__ == "__main__":
    main()
