"""Run the driver's own tests with our clients: `python -m tests.driver_suite [--mode default] [test/test_bulk.py ...]`."""

from __future__ import annotations

import argparse
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

from tests.driver_suite.comparison import MODES, PLAIN, compare, unpacked


def main() -> int:
    """Return 0 if tests have passed, and all that pass with the driver's clients but the expected."""
    modes = [mode for mode in MODES if mode != PLAIN]
    parser = argparse.ArgumentParser(prog="driver_suite", description=__doc__)
    parser.add_argument(
        "files",
        nargs="*",
        default=["test"],
        help="of the suite; folders and test ids too; default: all",
    )
    parser.add_argument(
        "--mode", action="append", choices=modes, help="default: all, at the same time"
    )
    options = parser.parse_args()
    unpacked()  # before several need it at the same time
    good = True
    with ThreadPoolExecutor() as pool:
        modes = options.mode or modes
        for mode, result in zip(
            modes, pool.map(lambda mode: compare(mode, options.files), modes), strict=True
        ):
            print(f"{mode}: {result.passed} pass, {result.same} fail with the driver's clients too")
            for reason, count in Counter(result.expected.values()).items():
                print(f"  {count} fail as expected: {reason}")
            for test, error in result.wrong.items():
                print(f"  WRONG {test}\n{error}")
            good &= result.passed > 0 and not result.wrong
    return 0 if good else 1


if __name__ == "__main__":
    sys.exit(main())
