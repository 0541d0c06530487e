"""Which partition gets a worker, without any server."""

import threading
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from saferetry._worker.consumer.processing.scheduler import Scheduler
from tests.support import PATIENCE, eventually


@dataclass(eq=False)
class StubPartition:
    is_retrying: bool = False
    has_work: bool = True


def scheduler_of(partitions, workers=1, *, has_primary=True):
    return Scheduler(lambda: partitions, workers, threading.Event(), lambda: has_primary)


def take_turns(scheduler, driven_clock, count):
    """Return which turns were retries. Those take 10 seconds, and the others one."""
    turns = []
    for _ in range(count):
        partition = scheduler.take()
        turns.append(partition.is_retrying)
        driven_clock.advance(10 if partition.is_retrying else 1)
        scheduler.give_back(partition)
    return turns


def test_healthy_partitions_take_turns():
    partitions = [StubPartition() for _ in range(3)]
    scheduler = scheduler_of(partitions)
    for expected in partitions * 2:
        assert scheduler.take() is expected
        scheduler.give_back(expected)


def test_healthy_partition_gets_as_much_time_as_all_retries_together(driven_clock):
    scheduler = scheduler_of([StubPartition(), *(StubPartition(True) for _ in range(5))])
    assert take_turns(scheduler, driven_clock, 22) == [True, *[False] * 10] * 2


def test_retries_are_not_held_back_after_an_outage_of_the_primary(driven_clock):
    scheduler = scheduler_of([StubPartition(), StubPartition(True)], has_primary=False)
    assert take_turns(scheduler, driven_clock, 2) == [True, True]


def test_retries_leave_one_of_several_workers_to_the_others():
    healthy = StubPartition()
    scheduler = scheduler_of([*(StubPartition(True) for _ in range(5)), healthy], workers=3)
    assert [scheduler.take().is_retrying for _ in range(3)] == [True, True, False]


@pytest.mark.parametrize(("workers", "is_needed"), [(1, True), (2, False)])
def test_worker_is_needed_only_if_none_is_free(workers, is_needed):
    scheduler = scheduler_of([StubPartition(), StubPartition()], workers)
    scheduler.take()
    assert scheduler.is_worker_needed() is is_needed


def test_idle_workers_sleep_until_there_is_work_or_the_run_stops():
    partitions = [StubPartition(has_work=False) for _ in range(5)]
    stopping = threading.Event()
    scanners = []

    def list_partitions():
        scanners.append(threading.get_ident())
        return partitions

    scheduler = Scheduler(list_partitions, 20, stopping, lambda: True)
    with ThreadPoolExecutor(20) as pool:
        try:
            turns = [pool.submit(scheduler.take) for _ in range(20)]
            eventually(lambda: len(scanners) > 5 and len(set(scanners[-5:])) == 1)
            for partition in partitions:
                partition.has_work = True
            eventually(lambda: sum(turn.done() for turn in turns) == 5)
        finally:
            stopping.set()
        assert {turn.result(PATIENCE) for turn in turns} == {*partitions, None}
