"""Run random cases while the primary lags and rolls back. Exits with status 1 if one is wrong."""

from __future__ import annotations

import argparse
import logging
import sys
import time
from collections import Counter
from collections.abc import Mapping

import pymongo

import saferetry
from tests.suites.campaign.rollbacks.campaign import RollbackCampaign
from tests.suites.campaign.rollbacks.deployments import TOPOLOGIES
from tests.suites.campaign.rollbacks.plans import MAX_LAG


def main() -> int:
    options = _parse_arguments()
    logging.disable()
    started = time.monotonic()
    cases = 0
    outcomes: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    wrong: Counter[str] = Counter()
    wrong_with_pymongo: Counter[str] = Counter()
    with RollbackCampaign(options.seed, options.topology, options.max_lag) as campaign:
        faults = campaign.fault_counts
        for report in campaign.run(options.rollbacks):
            cases += report.cases
            outcomes += report.outcomes
            errors += report.errors
            for kind, details in report.wrong_with_pymongo:
                wrong_with_pymongo[kind] += 1
                print(f"plain PyMongo {kind}: {details}")
            for kind, details in report.wrong:
                wrong[kind] += 1
                print(f"WRONG {kind}: {details}")
            seconds = time.monotonic() - started
            print(f"{faults['rollbacks']} rollbacks after {seconds:.0f} s", flush=True)

    _print_counts("faults", faults)
    _print_counts("errors", errors)
    _print_counts("outcomes", outcomes)
    _print_counts("wrong with plain PyMongo", wrong_with_pymongo)
    _print_counts("wrong with saferetry", wrong)
    pymongo_cases = outcomes["pymongo acknowledged"] + outcomes["pymongo unknown"]
    print(
        f"saferetry {saferetry.__version__}, MongoDB {campaign.server_version}, "
        f"{options.topology}, PyMongo {pymongo.version}: "
        f"{wrong.total()} wrong in {cases} cases and {faults['rollbacks']} rollbacks; "
        f"plain PyMongo: {wrong_with_pymongo.total()} wrong in {pymongo_cases} cases"
    )
    return 1 if wrong else 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        prog="python -m tests.suites.campaign.rollbacks", description=__doc__
    )
    parser.add_argument("--seed", type=int, default=1, help="determines the cases and the faults")
    parser.add_argument("--rollbacks", type=int, default=100, help="run until so many happened")
    parser.add_argument("--topology", choices=TOPOLOGIES, default="replica-set")
    parser.add_argument("--max-lag", type=float, default=MAX_LAG, help="the longest, in seconds")
    return parser.parse_args()


def _print_counts(title: str, counts: Mapping[str, int]) -> None:
    print(f"{title}:" if counts else f"{title}: none")
    for name, amount in sorted(counts.items()):
        print(f"{amount:7}  {name}")


if __name__ == "__main__":
    sys.exit(main())
