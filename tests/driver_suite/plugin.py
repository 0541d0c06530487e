"""A pytest plugin for the driver's own tests: our clients in the place of its own if asked, and a line for each outcome."""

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

OUTCOMES = "DRIVER_SUITE_OUTCOMES"  # names the file that gets them
SWAP = "DRIVER_SUITE_SWAP"  # is set where the tests use our clients
_IMPORTED_FROM = (
    pymongo,
    pymongo.mongo_client,
    pymongo.synchronous.mongo_client,
    pymongo.asynchronous.mongo_client,
)
_DRIVERS_OWN = (pymongo.MongoClient, pymongo.AsyncMongoClient)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests() -> None:
    """Swap the clients before the suite's first module imports them."""
    for client in _DRIVERS_OWN:
        client.PORT = int(os.environ["DB_PORT"])  # some tests name no server
    if SWAP in os.environ:
        import saferetry  # noqa: PLC0415 - the driver is tested without it

        for module in _IMPORTED_FROM:
            for name in {"MongoClient", "AsyncMongoClient"} & vars(module).keys():
                setattr(module, name, getattr(saferetry, name))


def pytest_collection_finish() -> None:
    """Make sure that the tests have no client of the driver's.

    Raises:
        pytest.UsageError: a module has.
    """
    modules = [
        module
        for name, module in list(sys.modules.items())
        if name.split(".")[0] in ("test", "tests")
    ]
    missed = [
        module.__name__
        for module in modules
        if any(value in _DRIVERS_OWN for value in vars(module).values())
    ]
    if missed and SWAP in os.environ:
        raise pytest.UsageError(f"not swapped in {', '.join(missed)}")


def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Write down each test and subtest that passed or failed, at once: a run may be cut short."""
    if report.failed or (report.passed and report.when == "call"):
        with Path(os.environ[OUTCOMES]).open("a", encoding="utf-8") as file:
            file.write(
                json.dumps([report.nodeid, report.longreprtext if report.failed else ""]) + "\n"
            )
