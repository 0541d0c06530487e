"""The tests of a library over PyMongo, with the driver's clients and with ours: `python -m tests.ecosystem.beanie_suite CHECKOUT`."""

from __future__ import annotations

import sys
from collections.abc import Collection
from pathlib import Path

from tests.driver_suite.comparison import PLAIN, REPOSITORY, run_suite

Ends = dict[str, bool]  # by test id: whether it passed; what was skipped is not there


def main() -> int:
    """Return 0 if tests have passed, and each ends the same with both."""
    suite = Path(sys.argv[1]).resolve()
    plain, ours = run_with_both(suite, ["tests"])
    different = differing(plain, ours)
    if different:
        print(f"{len(different)} differ; once more, since some tests are in a hurry:")
        different = differing(*run_with_both(suite, different))
    for test in different:
        print(f"DIFFERENT {test}")
    return 0 if any(plain.values()) and not different else 1


def run_with_both(suite: Path, tests: Collection[str]) -> tuple[Ends, Ends]:
    """Run tests with the driver's clients, then with ours."""
    return run(suite, tests, PLAIN, "PyMongo"), run(suite, tests, "default", "saferetry")


def run(suite: Path, tests: Collection[str], mode: str, clients: str) -> Ends:
    """Run tests with one kind of clients, and say how many passed."""
    log = REPOSITORY / ".out" / f"{suite.name}-{mode}.log"
    ends = {test: not error for test, error in run_suite(suite, tests, mode, log).items()}
    passed = sum(ends.values())
    print(f"{clients}: {passed} passed, {len(ends) - passed} failed: see {log}", flush=True)
    return ends


def differing(plain: Ends, ours: Ends) -> list[str]:
    """Return the tests that end differently."""
    return [test for test in plain | ours if plain.get(test) != ours.get(test)]


if __name__ == "__main__":
    sys.exit(main())
