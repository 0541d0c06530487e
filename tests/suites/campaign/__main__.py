"""Run random handlers under random faults.

Exits with status 1 if a case or a cold start fails, or if a transaction is left open.
"""

from __future__ import annotations

import argparse
import shlex
import sys
import time
from collections import Counter

import pymongo

from tests.suites.campaign.campaign import Campaign
from tests.suites.campaign.oracle import Report


def main() -> int:
    options = _parse_arguments()
    started = time.monotonic()
    reports = []
    sharded = options.topology == "sharded"
    with Campaign(options.seed, nodes=options.nodes, sharded=sharded) as campaign:
        if options.only is not None:
            batches = campaign.run(options.only, 1, options.focus)
        elif options.faults:
            batches = campaign.run_until(options.faults, options.focus)
        else:
            batches = campaign.run(0, options.records, options.focus)
        for report in batches:
            _print_batch(report, reproduction_flags(options))
            reports.append(report)
    _print_summary(campaign, reports, minutes=(time.monotonic() - started) / 60)
    return 1 if any(report.failure_count for report in reports) else 0


def _parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.campaign", description=__doc__)
    parser.add_argument("--seed", type=int, default=1, help="determines handlers and faults")
    parser.add_argument("--records", type=int, default=300, help="number of cases to run")
    parser.add_argument("--faults", type=int, default=0, help="run until this many were injected")
    parser.add_argument("--nodes", type=int, choices=(1, 3), default=1, help="replica set size")
    parser.add_argument("--topology", choices=("replica-set", "sharded"), default="replica-set")
    parser.add_argument("--only", type=int, help="run only the case with this number")
    parser.add_argument("--focus", default="", help="use only the named handlers and faults")
    return parser.parse_args()


def reproduction_flags(options: argparse.Namespace) -> str:
    """Return the arguments that draw the same cases on the same kind of deployment."""
    flags = f"--seed {options.seed} --topology {options.topology} --nodes {options.nodes}"
    return f"{flags} --focus {shlex.quote(options.focus)}" if options.focus else flags


def _print_batch(report: Report, flags: str) -> None:
    for number, problem in report.failed_cases.items():
        print(f"{flags} --only {number}: {problem}")
    for problem in report.failed_cold_starts:
        print(f"{flags}: {problem}")
    for transaction in report.abandoned_transactions:
        print(f"abandoned transaction: {transaction}")
    print(f"  calls that ran while others waited for a hot document: {report.calls_beside_queue}")
    print(f"  calls: {_format_counts(report.outcome_counts)}", flush=True)


def _print_summary(campaign: Campaign, reports: list[Report], minutes: float) -> None:
    failures = sum(report.failure_count for report in reports)
    cases = sum(report.cases for report in reports)
    cold_starts = sum(report.cold_starts for report in reports)
    controls = [report.control for report in reports if report.control]
    control_failures = sum(control.failure_count for control in controls)
    control_cases = sum(control.cases for control in controls)
    faults = campaign.fault_counts.total()

    print(f"  faults: {_format_counts(campaign.fault_counts)}")
    answers = sum((report.answers for report in reports), Counter[str]())
    print(f"  may_have_been_applied: {_format_counts(answers) or 'no errors'}")
    excused = sum((report.excused for report in reports), Counter[str]())
    print(f"  excused errors: {_format_counts(excused) or 'none'}")
    expired = _format_counts(campaign.transactions.expired)
    print(f"  transactions that were left to expire: {expired or 'none'}")
    missing_keys = sum(proxy.missing_keys for proxy in campaign.deployment.proxies)
    print(f"  replies with KeyNotFound: {missing_keys}")
    print(
        f"MongoDB {campaign.server_version}, {campaign.deployment.name}, "
        f"PyMongo {pymongo.version}: "
        f"{failures} failures in {cases} cases and {cold_starts} cold starts, "
        f"{faults} faults ({faults / minutes:.0f} per minute); "
        f"PyMongo with a retry loop: {control_failures} failures in {control_cases} cases"
    )


def _format_counts(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.most_common())


if __name__ == "__main__":
    sys.exit(main())
