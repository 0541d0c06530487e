"""Run PyMongo's test suite with saferetry's clients.

Exits with status 1 if no test passes, or if a test fails that passes with PyMongo's clients and is
not listed in expected.toml.
"""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.suites.driver_suite.comparison import MODES, PLAIN, Comparison, compare, download_suite


def main() -> int:
    modes = [mode for mode in MODES if mode != PLAIN]
    parser = argparse.ArgumentParser(prog="driver_suite", description=__doc__)
    parser.add_argument(
        "files",
        nargs="*",
        default=["test"],
        help="files, folders or test ids in the suite, such as test/test_bulk.py (default: all)",
    )
    parser.add_argument("--mode", action="append", choices=modes, help="default: all, in parallel")
    options = parser.parse_args()
    selected_modes = options.mode or modes

    download_suite()  # not thread-safe, so it must happen before the pool starts
    status = 0
    with ThreadPoolExecutor() as pool:
        comparisons = pool.map(lambda mode: compare(mode, options.files), selected_modes)
        for mode, comparison in zip(selected_modes, comparisons, strict=True):
            _print_comparison(mode, comparison)
            if comparison.passed == 0 or comparison.regressions:
                status = 1
    return status


def _print_comparison(mode: str, comparison: Comparison) -> None:
    print(f"{mode}: {comparison.passed} pass, {comparison.shared_failures} also fail with PyMongo")
    for reason, count in Counter(comparison.expected_failures.values()).items():
        print(f"  {count} fail as expected: {reason}")
    for test, error in comparison.regressions.items():
        print(f"  REGRESSION {test}\n{error}")


if __name__ == "__main__":
    sys.exit(main())
