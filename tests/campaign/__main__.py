"""`python -m tests.campaign --seed N --records N`: exit 1 if a record or cold start is wrong, or a transaction stayed open."""

from __future__ import annotations

import argparse
import sys
import time
from collections import Counter

import pymongo

from tests.campaign.campaign import Campaign


def main() -> int:
    """Run records, and tell what was seen."""
    parser = argparse.ArgumentParser(prog="python -m tests.campaign", description=__doc__)
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--records", type=int, default=300)
    parser.add_argument("--faults", type=int, default=0, help="go on until so many were seen")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1)
    parser.add_argument("--only", type=int, help="run this record alone")
    parser.add_argument("--focus", default="", help="names of handlers and faults: no others")
    given = parser.parse_args()
    began, records, wrong, plain = time.monotonic(), 0, 0, Counter[str]()
    cold_starts = 0
    count = 1 if given.only is not None else 10**9 if given.faults else given.records
    with Campaign(given.seed, nodes=given.nodes) as campaign:
        for part in campaign.run(given.only or 0, count, focus=given.focus):
            for number, problem in part.wrong.items():
                print(f"--seed {given.seed} --only {number}: {problem}")
            for problem in part.wrong_cold_starts:
                print(f"--seed {given.seed}: {problem}")
            print(*(f"left open: {transaction}\n" for transaction in part.left_open), end="")
            print(
                "  calls:",
                ", ".join(f"{count} {end}" for end, count in part.ends.most_common()),
                flush=True,
            )
            records += part.records
            cold_starts += part.cold_starts
            wrong += len(part.wrong) + len(part.wrong_cold_starts) + len(part.left_open)
            plain += (
                Counter(wrong=len(part.plain.wrong), records=part.plain.records)
                if part.plain
                else Counter()
            )
            if given.faults and campaign.seen.total() >= given.faults:
                break
    print(
        "  faults:", ", ".join(f"{count} {fault}" for fault, count in campaign.seen.most_common())
    )
    faults, minutes = campaign.seen.total(), (time.monotonic() - began) / 60
    print(f"MongoDB {campaign.version}, nodes: {given.nodes}, PyMongo {pymongo.version}", end=": ")
    print(f"{wrong} wrong of {records} records and {cold_starts} cold starts", end=", ")
    print(f"{faults} faults, {faults / minutes:.0f} a minute", end="; ")
    print(f"PyMongo with a retry loop: {plain['wrong']} wrong of {plain['records']}")
    return 1 if wrong else 0


if __name__ == "__main__":
    sys.exit(main())
