"""Fixtures on a real mongod, and the rule that no test is skipped in silence."""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest
from pymongo import MongoClient

from tests.support import CommandLog, Mongod, Proxy, random_name

RawClient = MongoClient[dict[str, Any]]


@pytest.fixture(scope="session")
def mongod() -> Iterator[Mongod]:
    """A single-node replica set (LAB_MONGOD names the binary); a test that kills it must restart it."""
    with Mongod() as server:
        yield server


@pytest.fixture(scope="session")
def standalone() -> Iterator[Mongod]:
    """A mongod that is no replica set; started by the first test that asks for it."""
    with Mongod(replica_set=None) as server:
        yield server


@pytest.fixture(scope="session")
def admin(mongod: Mongod) -> Iterator[RawClient]:
    """A plain PyMongo client of `mongod`: sets failpoints and looks at what is really there."""
    with MongoClient[dict[str, Any]](mongod.uri, appName=random_name("admin")) as client:
        yield client


@pytest.fixture
def database_name(admin: RawClient) -> Iterator[str]:
    """The name of a database of this test's own on `mongod`, dropped afterwards."""
    name = random_name("test")
    yield name
    admin.drop_database(name)


@pytest.fixture
def log() -> CommandLog:
    """A log of commands, for `event_listeners=[log]`."""
    return CommandLog()


@pytest.fixture
def proxy(mongod: Mongod) -> Iterator[Callable[..., Proxy]]:
    """A factory of started proxies before `mongod` (or another `target_port=`), all closed afterwards.

    Takes what `Proxy` takes: `proxy(command="insert", times=2)`.
    """
    with ExitStack() as stack:

        def start(*args: Any, target_port: int | None = None, **kwargs: Any) -> Proxy:
            return stack.enter_context(Proxy(target_port or mongod.port, *args, **kwargs))

        yield start


@pytest.fixture(autouse=True)
def heard_warnings() -> None:
    """Let warnings be heard again after a test of Celery, whose worker sets the level of all loggers."""
    logging.getLogger().setLevel(logging.WARNING)


@pytest.hookimpl(trylast=True)
def pytest_sessionfinish(session: pytest.Session) -> None:
    """Fail a run that has skipped something in silence, or expected a failure."""
    reporter = session.config.pluginmanager.get_plugin("terminalreporter")
    if reporter is not None and any(
        reporter.stats.get(outcome) for outcome in ("skipped", "xfailed", "xpassed")
    ):
        session.exitstatus = pytest.ExitCode.TESTS_FAILED


@pytest.fixture(scope="session")
def login(admin: RawClient) -> dict[str, str]:
    """Options of a client that logs in."""
    name = random_name("user")
    admin.admin.command("createUser", name, pwd="secret", roles=["readWriteAnyDatabase"])
    return {"username": name, "password": "secret"}
