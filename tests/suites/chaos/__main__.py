"""Pass messages through consumer, broker and MongoDB faults, for each mode and group protocol."""

import argparse
import itertools
import logging
import sys

from tests.suites.chaos.deployment import run_consumers
from tests.suites.chaos.events import Stream
from tests.suites.chaos.modes import MODES
from tests.suites.chaos.rollout import SHUTDOWN_TIMEOUT
from tests.suites.chaos.topologies import TOPOLOGIES
from tests.support.shop import GROUP_PROTOCOLS


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.suites.chaos", description=__doc__)
    parser.add_argument("--messages", type=int, default=20_000, help="at least so many in each run")
    parser.add_argument("--modes", nargs="+", choices=MODES, default=MODES)
    parser.add_argument("--protocols", nargs="+", choices=GROUP_PROTOCOLS, default=GROUP_PROTOCOLS)
    parser.add_argument(
        "--shutdown-timeout", type=float, default=SHUTDOWN_TIMEOUT, help="2 makes the run fail"
    )
    parser.add_argument("--failures", action="store_true", help="the handler fails some messages")
    parser.add_argument("--resends", action="store_true", help="duplicates, and a topic with a key")
    parser.add_argument("--topology", choices=TOPOLOGIES, default="replica-set")
    parser.add_argument("--short", action="store_true", help="one broker, and fewer faults")
    args = parser.parse_args()
    # The callers in this process would warn of each outage. The report lists their errors.
    logging.getLogger("saferetry").setLevel(logging.ERROR)
    passed = True
    for mode, protocol in itertools.product(args.modes, args.protocols):
        report, rollout = run_consumers(
            mode,
            protocol,
            args.messages,
            shutdown_timeout=args.shutdown_timeout,
            stream=Stream(args.failures, args.resends),
            topology=args.topology,
            is_short=args.short,
        )
        print(f"{mode}, {protocol} protocol, {args.topology}, {report}\n  {rollout}", flush=True)
        passed = passed and report.passed and rollout.passed
    return 0 if passed else 1


if __name__ == "__main__":
    sys.exit(main())
