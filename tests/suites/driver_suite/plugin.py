"""A pytest plugin that logs outcomes and can replace PyMongo's clients with saferetry's."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pymongo
import pymongo.asynchronous.mongo_client
import pymongo.mongo_client
import pymongo.synchronous.mongo_client
import pytest

OUTCOMES_VARIABLE = "DRIVER_SUITE_OUTCOMES"  # the path of the file that outcomes are appended to
SWAP_VARIABLE = "DRIVER_SUITE_SWAP"  # if set, the tests use saferetry's clients
_EXPORTING_MODULES = (
    pymongo,
    pymongo.mongo_client,
    pymongo.synchronous.mongo_client,
    pymongo.asynchronous.mongo_client,
)
_PYMONGO_CLIENTS = (pymongo.MongoClient, pymongo.AsyncMongoClient)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    """Swap the clients before the suite's first module imports them."""
    for client in _PYMONGO_CLIENTS:
        client.PORT = int(os.environ["DB_PORT"])  # some tests connect to the default address
    if SWAP_VARIABLE in os.environ:
        import saferetry  # noqa: PLC0415 - the baseline must run without this import

        for module in _EXPORTING_MODULES:
            for name in {"MongoClient", "AsyncMongoClient"} & vars(module).keys():
                setattr(module, name, getattr(saferetry, name))


def pytest_collection_finish() -> None:
    """Check that the swap has reached every test module.

    Raises:
        pytest.UsageError: A test module still refers to one of PyMongo's client classes.
    """
    modules = [
        module
        for name, module in list(sys.modules.items())
        if name.split(".")[0] in ("test", "tests")
    ]
    missed = [
        module.__name__
        for module in modules
        if any(value in _PYMONGO_CLIENTS for value in vars(module).values())
    ]
    if missed and SWAP_VARIABLE in os.environ:
        raise pytest.UsageError(f"PyMongo's clients were not replaced in {', '.join(missed)}")


def pytest_runtest_setup() -> None:
    """Forget the last test's failed writes, or an equal write of this one would be refused."""
    if SWAP_VARIABLE in os.environ:
        from saferetry._client.retry.guard import multi_write  # noqa: PLC0415 - as above

        multi_write._failures.clear()


@pytest.fixture(autouse=True)
def _short_retry_budget(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let the test in which no write finds a primary end by itself, instead of timing out.

    pytest's timeout is an exception from a signal handler. An event loop can swallow it together
    with a task's wake-up, after which the test never ends.
    """
    is_retrying = "SAFERETRY_RETRY_MS" not in os.environ
    if is_retrying and request.node.name == "test_retry_timeout_raises_original_error":
        monkeypatch.setenv("SAFERETRY_RETRY_MS", "500")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Log the outcome of each test and subtest immediately, in case the run is interrupted."""
    if report.failed or (report.passed and report.when == "call"):
        error = report.longreprtext if report.failed else ""
        with Path(os.environ[OUTCOMES_VARIABLE]).open("a", encoding="utf-8") as file:
            file.write(json.dumps([report.nodeid, error]) + "\n")
