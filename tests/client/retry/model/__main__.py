"""Check resent bulk writes against a model. Exits with status 1 if a case is wrong."""

from __future__ import annotations

import argparse
import sys
from collections import Counter, defaultdict

from pymongo import MongoClient

from tests.client.retry.model.calls import COVERED, LIMITS, run_model
from tests.support import Mongod

_VERDICTS = ("right", "error", "wrong")
_PROGRESS = 15_000  # cases


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.client.retry.model", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, default=300_000)
    parser.add_argument(
        "--limits", action="store_true", help="run the faults that the manual lists as limits"
    )
    options = parser.parse_args()
    situations = LIMITS if options.limits else COVERED
    counts: dict[str, Counter[str]] = defaultdict(Counter)
    with Mongod(replica_set=None) as server, MongoClient(server.uri) as client:
        results = run_model(client.model, options.seed, options.cases, situations)
        for number, result in enumerate(results, start=1):
            situation = f"{result.topology}, {result.fault}"
            counts[situation][result.verdict] += 1
            if result.verdict == "wrong":
                print(f"WRONG {situation}: {result.details}", flush=True)
            if number % _PROGRESS == 0:
                print(f"{number} cases", flush=True)
    print(*(f"{verdict:>7}" for verdict in _VERDICTS))
    for situation, verdicts in sorted(counts.items()):
        print(*(f"{verdicts[verdict]:7}" for verdict in _VERDICTS), "", situation)
    return 1 if any(verdicts["wrong"] for verdicts in counts.values()) else 0


if __name__ == "__main__":
    sys.exit(main())
