"""Run the test suites of Beanie, mongoengine and ODMantic without and with saferetry.

The second run uses saferetry's clients, and begins after a handler's call has installed the
patches. Each test must have the same result in both runs. Tests that connect to other servers are
left out.

Usage: `python -m tests.suites.ecosystem.odm_suites CHECKOUT...`
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path

from tests.suites.driver_suite.comparison import PLAIN, REPOSITORY, run_suite

# Maps a test id to whether it passed. Skipped tests are omitted.
Results = dict[str, bool]

# These tests choose servers of their own, such as localhost:27017 or hosts that do not exist.
_LEFT_OUT = (
    # mongoengine
    "--ignore=tests/test_connection.py",
    "--ignore=tests/test_connection_mongomock.py",
    "--ignore=tests/test_replicaset_connection.py",
    # ODMantic
    "--ignore=tests/integration/fastapi/test_doc_example.py",
    "--deselect=tests/integration/test_engine.py::test_default_motor_client_creation",
    "--deselect=tests/integration/test_engine.py::test_default_pymongo_client_creation",
    "--deselect=tests/integration/test_engine.py::test_no_motor_",
    "--deselect=tests/integration/test_engine.py::test_invalid_database_name",
)
_BENCHMARKS = "tests/integration/benchmarks"  # ODMantic's, which only measure time


def main() -> int:
    """Compare every suite, and return 0 if none has a difference."""
    verdicts = [has_same_results(Path(checkout).resolve()) for checkout in sys.argv[1:]]
    return 0 if verdicts and all(verdicts) else 1


def has_same_results(suite: Path) -> bool:
    """Return whether some tests passed and every test had the same result in both runs."""
    print(suite.name, flush=True)
    plain, wrapped = run_with_both(suite, ["tests"])
    different = differing(plain, wrapped)
    if different:
        print(f"{len(different)} differ; running them again, as some are timing-sensitive:")
        different = differing(*run_with_both(suite, different))
    for test in different:
        print(f"DIFFERENT {test}")
    return any(plain.values()) and not different


def run_with_both(suite: Path, tests: Collection[str]) -> tuple[Results, Results]:
    """Run the tests with PyMongo's clients, then with saferetry's."""
    return run(suite, tests, PLAIN, "PyMongo"), run(suite, tests, "default", "saferetry")


def run(suite: Path, tests: Collection[str], mode: str, clients: str) -> Results:
    """Run the tests with one kind of client and print how many passed."""
    log = REPOSITORY / ".out" / f"{suite.name}-{mode}.log"
    arguments = ["-p", "odm_plugin", f"--ignore={_BENCHMARKS}", *_LEFT_OUT, *tests]
    results = {test: not error for test, error in run_suite(suite, arguments, mode, log).items()}
    passed = sum(results.values())
    print(f"{clients}: {passed} passed, {len(results) - passed} failed: see {log}", flush=True)
    return results


def differing(plain: Results, wrapped: Results) -> list[str]:
    """Return the ids of the tests whose results differ."""
    return [test for test in plain | wrapped if plain.get(test) != wrapped.get(test)]


if __name__ == "__main__":
    sys.exit(main())
