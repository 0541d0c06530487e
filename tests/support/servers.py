"""Which tests need a server, and which share one. Those of `make test-fast` may not start any."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NoReturn

import pytest

from saferetry._tools.lab.mongod import (
    Mongod,  # the base class, which the demo and the plugin start
)
from tests.support.broker import Broker

# The fixtures that start a server. Whatever depends on one of them needs no entry.
SERVER_FIXTURES = {
    "auth_server",
    "cluster",
    "kafka",
    "mongod",
    "own_kafka",
    "servers",
    "standalone",
}

_OPEN_FILES = 10_240  # the most that every release of macOS grants
_ADVICE = "use a fixture from SERVER_FIXTURES, or mark the test with pytest.mark.server"


def allow_open_files() -> None:
    """Raise a low limit, such as the 256 of macOS: mongod opens a file for each index."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft < _OPEN_FILES:
        resource.setrlimit(resource.RLIMIT_NOFILE, (min(_OPEN_FILES, hard), hard))


def needs_server(item: pytest.Item) -> bool:
    """Return whether a test's fixtures or markers imply a server."""
    has_fixture = not SERVER_FIXTURES.isdisjoint(getattr(item, "fixturenames", ()))
    return has_fixture or any(map(item.get_closest_marker, ("server", "kafka", "history")))


def share_fixtures(item: pytest.Item) -> None:
    """Send the users of a package's or module's fixture to one xdist worker, to set it up once."""
    if not isinstance(item, pytest.Function) or item.get_closest_marker("xdist_group"):
        return
    scopes = {overrides[-1].scope for overrides in item._fixtureinfo.name2fixturedefs.values()}
    if "package" in scopes:
        item.add_marker(pytest.mark.xdist_group(item.module.__package__))
    elif "module" in scopes:
        item.add_marker(pytest.mark.xdist_group(item.module.__name__))


@contextmanager
def servers_forbidden() -> Iterator[None]:
    """Fail a test that starts a server. Neither it nor its child processes find a mongod."""

    def refuse(server: object) -> NoReturn:
        pytest.fail(f"a test without a server has started a {type(server).__name__}: {_ADVICE}")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Mongod, "__enter__", refuse)
        patch.setattr(Broker, "__enter__", refuse)
        patch.setenv("LAB_MONGOD", f"no server ({_ADVICE})")
        yield
