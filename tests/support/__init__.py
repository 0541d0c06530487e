"""Shared test helpers: servers, fault injection, unique names and polling for a condition."""

from __future__ import annotations

import time
import uuid
from collections.abc import Callable

from saferetry._tools.lab.process import LabError
from tests.support.commands import CommandLog
from tests.support.failpoints import fail_command, failpoint, hold_inserts, hold_updates
from tests.support.mongod import Mongod
from tests.support.operations import Operation, running, wait_until_idle
from tests.support.proxy import Fault, Mode, Proxy

__all__ = [
    "PATIENCE",
    "CommandLog",
    "Fault",
    "LabError",
    "Mode",
    "Mongod",
    "Operation",
    "Proxy",
    "app_name",
    "eventually",
    "fail_command",
    "failpoint",
    "hold_inserts",
    "hold_updates",
    "random_name",
    "running",
    "wait_until_idle",
]


# The seconds to wait for something that must happen. It ends a failing test, and proves nothing.
PATIENCE = 60.0


def random_name(prefix: str) -> str:
    """Return a unique name that is valid for a database, a collection or an appName."""
    return f"{prefix}_{uuid.uuid4().hex[:12]}"


def app_name() -> str:
    """Return a unique appName, so that failpoints and $currentOp can select a single client."""
    return random_name("app")


def eventually[T](
    predicate: Callable[[], T], timeout: float = PATIENCE, interval: float | None = None
) -> T:
    """Call `predicate` every `interval` seconds until it returns a truthy value, and return that.

    By default the interval grows from 10 to 50 ms, because most predicates query a server, and
    the tests that wait would take the processor from those that work.

    Raises:
        AssertionError: `timeout` seconds passed first. The message includes the last value.
    """
    started = time.monotonic()
    while not (value := predicate()):
        waited = time.monotonic() - started
        if waited > timeout:
            raise AssertionError(f"not true after {timeout:g} s, last value {value!r}")
        time.sleep(min(max(waited / 10, 0.01), 0.05) if interval is None else interval)
    return value
