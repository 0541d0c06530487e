"""Fixtures for real servers, and hooks that select tests and fail the run if any is skipped."""

from __future__ import annotations

import gc
import logging
import sys
from collections.abc import Callable, Generator, Iterator
from contextlib import ExitStack, nullcontext
from typing import Any

import pytest
from pymongo import MongoClient, version_tuple

import saferetry
from saferetry._base import log_limit
from saferetry._worker.health import gauges
from tests.support import CommandLog, Mongod, Proxy, faults, random_name
from tests.support.broker import uses_embedded_broker
from tests.support.clock import driven_clock
from tests.support.extended import mark_extended
from tests.support.kafka_distribution import HAS_CONSUMER_PROTOCOL
from tests.support.kafka_fixtures import cheap_broker, kafka, open_shop, own_kafka, protocol, shop
from tests.support.newest_mongodb import mark_for_newest_mongodb
from tests.support.servers import allow_open_files, needs_server, servers_forbidden, share_fixtures
from tests.support.sessions import abort_transactions
from tests.support.timeouts import patient_aborts, patient_handshakes
from tests.support.twins import mark_twins

__all__ = [
    "cheap_broker",
    "driven_clock",
    "kafka",
    "open_shop",
    "own_kafka",
    "patient_aborts",
    "patient_handshakes",
    "protocol",
    "shop",
]

RawClient = MongoClient[dict[str, Any]]

# Uses up the warning about a missing timeout, which would land in the log of any first test.
logging.disable()
saferetry.MongoClient(connect=False).close()
logging.disable(logging.NOTSET)


@pytest.fixture(scope="session")
def mongod() -> Iterator[Mongod]:
    """A single-node replica set. A test that kills it must restart it.

    The environment variable LAB_MONGOD selects the binary.
    """
    with Mongod() as server:
        yield server


@pytest.fixture(scope="session")
def standalone() -> Iterator[Mongod]:
    """A standalone mongod, started by the first test that requests it."""
    with Mongod(replica_set=None) as server:
        yield server


@pytest.fixture(scope="session")
def admin(mongod: Mongod) -> Iterator[RawClient]:
    """A plain PyMongo client of `mongod`, for setting failpoints and inspecting stored data."""
    with MongoClient[dict[str, Any]](mongod.uri, appName=random_name("admin")) as client:
        yield client


@pytest.fixture
def database_name(admin: RawClient) -> Iterator[str]:
    """A unique database name on `mongod`. The database is dropped after the test."""
    _drop_sessionless_connections(admin)
    name = random_name("test")
    yield name
    abort_transactions(admin)  # or the drop waits a minute for one that the test has abandoned
    admin.drop_database(name)


def _drop_sessionless_connections(client: RawClient) -> None:
    """PyMongo refuses sessions on a connection that it opened while the member was not readable."""
    for server in client._topology._servers.copy().values():
        if not all(connection.supports_sessions for connection in server.pool.conns.copy()):
            server.pool.reset_without_pause()


@pytest.fixture
def log() -> CommandLog:
    """A log of commands, for `event_listeners=[log]`."""
    return CommandLog()


@pytest.fixture
def open_proxies() -> Iterator[ExitStack]:
    """Closes the test's proxies. A fixture that depends on this one is torn down before them."""
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def proxy(mongod: Mongod, open_proxies: ExitStack) -> Callable[..., Proxy]:
    """A factory of running proxies to `mongod` or to `target_port`, closed after the test.

    It takes the arguments of `Proxy`, e.g. `proxy(command="insert", times=2)`.
    """

    def start(*args: Any, target_port: int | None = None, **kwargs: Any) -> Proxy:
        return open_proxies.enter_context(Proxy(target_port or mongod.port, *args, **kwargs))

    return start


@pytest.fixture
def without_cycle_collector() -> Iterator[None]:
    """Suspend garbage collection.

    A test that exhausts the stack needs this. Otherwise the finalizers of earlier tests' garbage
    can run at the recursion limit, and pytest reports their errors as the test's own.
    """
    gc.disable()
    yield
    gc.enable()


@pytest.fixture(autouse=True)
def reset_log_level() -> None:
    """Reset the root logger to WARNING, because the worker in the Celery test changes it."""
    logging.getLogger().setLevel(logging.WARNING)


@pytest.fixture(autouse=True)
def reset_warning_limits() -> None:
    """Keep the warnings of earlier tests from demoting those of this one."""
    for limit in vars(log_limit).values():
        if isinstance(limit, log_limit.WarningLimit):
            limit.reset()


@pytest.fixture(autouse=True)
def reset_backlog_gauges() -> None:
    """Keep the exporter of an earlier test from making this one's apps count their backlog."""
    gauges.is_exported = False


def pytest_configure() -> None:
    """Set the limits that the servers inherit."""
    allow_open_files()


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Add the implied markers, and deselect what only another target or system runs."""
    mark_twins(items)
    for item in items:
        fixtures = set(getattr(item, "fixturenames", ()))
        if "patient_handshakes" in fixtures:
            item.add_marker("real_time")
        if fixtures & {"kafka", "own_kafka"} or item.get_closest_marker("apache_kafka"):
            item.add_marker("kafka")
        if needs_server(item):
            item.add_marker("server")
        mark_for_newest_mongodb(item)
        share_fixtures(item)
    mark_extended(items)
    unavailable = ["apache_kafka"] if uses_embedded_broker() else []
    if not HAS_CONSUMER_PROTOCOL:
        unavailable.append("consumer_protocol")
    if sys.platform != "linux":
        unavailable.append("linux")
    if sys.version_info < (3, 15):
        unavailable.append("python_3_15")
    if version_tuple < (4, 18):
        unavailable.append("pymongo_4_18")
    if version_tuple < (4, 19):
        unavailable.append("pymongo_4_19")
    on_request = ("framework", "history", "whole_table")
    unavailable += [mark for mark in on_request if mark not in config.option.markexpr]
    if unavailable:
        deselected = [item for item in items if any(map(item.get_closest_marker, unavailable))]
        config.hook.pytest_deselected(items=deselected)
        excluded = set(deselected)
        items[:] = [item for item in items if item not in excluded]


def pytest_collectstart() -> None:
    """Suspend garbage collection, which would take a fifth of the time to collect the tests."""
    gc.disable()


def pytest_collection_finish() -> None:
    """Exempt all that was imported from garbage collection, whose pauses outlast short timeouts."""
    gc.collect()
    gc.freeze()
    gc.enable()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Keep the tests of `make test-fast`, and their fixtures, from starting a server."""
    faults.reset()
    with nullcontext() if needs_server(item) else servers_forbidden():
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call(item: pytest.Item) -> Generator[None, object, object]:
    """Fail a test that has passed without meeting the fault that it has set up."""
    with faults.check_for(item):
        return (yield)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None, object, object]:
    """Check a fixture's failpoint too, whose count is known only when it is switched off."""
    with faults.check_for(item):
        return (yield)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail the run if any test was skipped or marked as an expected failure."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and any(
        reporter.stats.get(outcome) for outcome in ("skipped", "xfailed", "xpassed")
    ):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.fixture(scope="session")
def login(admin: RawClient) -> dict[str, str]:
    """Create a user and return the client options that authenticate as that user."""
    name = random_name("user")
    admin.admin.command("createUser", name, pwd="secret", roles=["readWriteAnyDatabase"])
    return {"username": name, "password": "secret"}
