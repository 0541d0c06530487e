"""A thread that is merely started during a call is no part of it, whichever Python runs it.

Threads inherit their starter's context on free-threaded Python, which the long suites use.
"""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from pathlib import Path

import pytest

import saferetry
from saferetry._base.thread_context import VARIABLE_PREFIX
from tests.support.service import Service, sync_only


def stored(service: Service) -> list[str]:
    return sorted(service.plain_db.notes.distinct("_id"))


def in_new_thread(function):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


@sync_only
def test_pool_that_a_failing_handler_starts_keeps_other_requests_writes(service) -> None:
    def write(name):
        service.db.notes.insert_one({"_id": name})

    pool = ThreadPoolExecutor(1)
    has_started, may_fail = threading.Event(), threading.Event()

    @service.app.once(key="key")
    def handle(key):
        write("the handler's")
        pool.submit(has_started.set)
        may_fail.wait()
        raise ValueError

    service.plain_db.create_collection("notes")
    with pool, ThreadPoolExecutor(1) as requests:
        call = requests.submit(handle, "a")
        try:
            assert has_started.wait(60)
            pool.submit(write, "during").result()
        finally:
            may_fail.set()
        assert isinstance(call.exception(), ValueError)
        assert stored(service) == ["during"]
        pool.submit(write, "later").result()
    assert stored(service) == ["during", "later"]


@sync_only
def test_event_loop_in_a_thread_of_the_handler_stays_outside(service) -> None:
    """Its tasks and `to_thread` pass on what the thread has, which must be nothing."""

    def write():
        service.db.notes.insert_one({"_id": "outside"})

    @service.app.once(key="key")
    def handle(key):
        in_new_thread(lambda: asyncio.run(asyncio.to_thread(write)))
        raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011 - the handler's own
        handle("a")
    assert stored(service) == ["outside"]


def run_thread(**options) -> None:
    thread = threading.Thread(**options)
    thread.start()
    thread.join()


def through_a_pool(work) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(copy_context().run, work).result()


WAYS_TO_PASS_THE_CONTEXT = {
    "pool": through_a_pool,
    "target": lambda work: run_thread(target=copy_context().run, args=(work,)),
    "to_thread": lambda work: asyncio.run(asyncio.to_thread(work)),
    "context": lambda work: run_thread(target=work, context=copy_context()),
}


@sync_only
@pytest.mark.parametrize("way", WAYS_TO_PASS_THE_CONTEXT)
def test_thread_that_is_given_the_context_joins(service, way) -> None:
    seen = []

    def write():
        service.db.notes.insert_one({"_id": "joined"})

    @service.app.once(key="key")
    def handle(key):
        WAYS_TO_PASS_THE_CONTEXT[way](write)
        seen.append(service.db.notes.find_one())
        raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011 - the handler's own
        handle("a")
    assert seen == [{"_id": "joined"}]
    assert stored(service) == []


def test_new_thread_has_none_of_our_variables_and_the_usual_ones_of_others() -> None:
    """In a process of its own, so that the default build of Python inherits too."""
    program = """if True:
        import contextvars, sys, threading
        import saferetry
        from saferetry.testing import MockClient

        app = saferetry.App("shop", MockClient("mongodb://localhost/shop"))

        def report():
            print(*sorted(variable.name for variable in contextvars.copy_context()))

        @app.once(key="key", timeout=60)
        def handle(key):
            with saferetry.repeatable(), saferetry.outside_transaction():
                thread = threading.Thread(target=report)
                thread.start()
                thread.join()

        contextvars.ContextVar("tenant").set("a")
        handle("a")
    """
    command = [sys.executable, "-X", "thread_inherit_context=1", "-c", program]
    names = subprocess.run(command, capture_output=True, text=True, check=True).stdout.split()
    assert names == ["tenant"]


def test_every_context_variable_has_the_prefix_that_keeps_it_from_new_threads() -> None:
    declaration = re.compile(r'= ContextVar(?:\[.*\])?\(\s*"?(\w*)')
    names = [
        name
        for path in Path(saferetry.__file__).parent.rglob("*.py")
        for name in declaration.findall(path.read_text(encoding="utf-8"))
    ]
    assert "saferetry_transaction" in names
    assert [name for name in names if not name.startswith(VARIABLE_PREFIX)] == []
