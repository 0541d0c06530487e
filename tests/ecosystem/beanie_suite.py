"""Run Beanie's test suite with PyMongo's clients and with saferetry's, and compare the results.

Usage: `python -m tests.ecosystem.beanie_suite CHECKOUT`
"""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path

from tests.driver_suite.comparison import PLAIN, REPOSITORY, run_suite

# Maps a test id to whether it passed. Skipped tests are omitted.
Results = dict[str, bool]


def main() -> int:
    """Return 0 if some tests passed and every test had the same result with both clients."""
    suite = Path(sys.argv[1]).resolve()
    plain, wrapped = run_with_both(suite, ["tests"])
    different = differing(plain, wrapped)
    if different:
        print(f"{len(different)} differ; running them again, as some are timing-sensitive:")
        different = differing(*run_with_both(suite, different))
    for test in different:
        print(f"DIFFERENT {test}")
    return 0 if any(plain.values()) and not different else 1


def run_with_both(suite: Path, tests: Collection[str]) -> tuple[Results, Results]:
    """Run the tests with PyMongo's clients, then with saferetry's."""
    return run(suite, tests, PLAIN, "PyMongo"), run(suite, tests, "default", "saferetry")


def run(suite: Path, tests: Collection[str], mode: str, clients: str) -> Results:
    """Run the tests with one kind of client and print how many passed."""
    log = REPOSITORY / ".out" / f"{suite.name}-{mode}.log"
    results = {test: not error for test, error in run_suite(suite, tests, mode, log).items()}
    passed = sum(results.values())
    print(f"{clients}: {passed} passed, {len(results) - passed} failed: see {log}", flush=True)
    return results


def differing(plain: Results, wrapped: Results) -> list[str]:
    """Return the ids of the tests whose results differ."""
    return [test for test in plain | wrapped if plain.get(test) != wrapped.get(test)]


if __name__ == "__main__":
    sys.exit(main())
