"""Count the Python bytecodes of one call, which do not depend on the machine's speed or load.

The call makes the two writes of `benchmarks.client`. Only the calling thread is counted, and the
figure is the median over the calls. It differs between versions of Python and PyMongo.
"""

from __future__ import annotations

import argparse
import statistics
import sys
from collections import Counter
from itertools import count
from pathlib import Path
from types import CodeType, FrameType

from benchmarks.client import BASELINE, BY_HAND, IMPORT, ONCE, VARIANTS, Workload
from saferetry._tools.lab.mongod import Mongod

WARM_UP_CALLS = 10
CALLS = 21

_numbers = count()


def count_bytecodes(workload: Workload) -> Counter[CodeType]:
    """Make one call, and return the bytecodes that each function executed."""
    counts: Counter[CodeType] = Counter()

    def trace(frame: FrameType, event: str, _argument: object):
        frame.f_trace_opcodes = True
        if event == "opcode":
            counts[frame.f_code] += 1
        return trace

    number = next(_numbers)
    sys.settrace(trace)
    try:
        workload(number)
    finally:
        sys.settrace(None)
    return counts


def measure(uri: str, variant: str) -> Counter[CodeType]:
    """Return the counts of a variant's median call."""
    client_class, create_workload = VARIANTS[variant]
    with client_class(uri, w="majority", socketTimeoutMS=10_000) as client:
        client.bench.stock.update_one({"_id": 1}, {"$inc": {"left": 1}}, upsert=True)
        workload = create_workload(client)
        for _ in range(WARM_UP_CALLS):
            workload(next(_numbers))
        calls = [count_bytecodes(workload) for _ in range(CALLS)]
    median = statistics.median_low(call.total() for call in calls)
    return next(call for call in calls if call.total() == median)


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.bytecodes", description=__doc__)
    parser.add_argument(
        "--profile", type=int, default=0, metavar="N", help="list the N functions that add the most"
    )
    options = parser.parse_args()
    with Mongod() as server:
        # In this order, because the first `App` patches PyMongo for the whole process.
        counts = {
            variant: measure(server.uri, variant) for variant in (BASELINE, BY_HAND, IMPORT, ONCE)
        }
    print(f"{'variant':32}{'bytecodes':>12}{'over plain':>12}")
    for variant, functions in counts.items():
        ratio = functions.total() / counts[BASELINE].total()
        print(f"{variant:32}{functions.total():12,}{ratio:12.2f}")
    for variant, reference in ((IMPORT, BASELINE), (ONCE, BY_HAND)):
        if added := (counts[variant] - counts[reference]).most_common(options.profile):
            print(f"\n{variant} beyond {reference}")
            for function, bytecodes in added:
                file = "/".join(Path(function.co_filename).parts[-2:])
                print(f"{bytecodes:8,}  {file}: {function.co_qualname}")


if __name__ == "__main__":
    main()
