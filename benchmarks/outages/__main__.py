"""Measure the load that concurrent calls put on a server during an outage and after it.

By default, a fault catches many calls at once. With --rate, calls keep arriving during the fault.
"""

from __future__ import annotations

import argparse
import asyncio

from benchmarks.outages import burst, stream
from benchmarks.outages.load import VARIANTS


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.outages", description=__doc__)
    parser.add_argument("--tasks", type=int, default=1_000, help="concurrent calls")
    parser.add_argument("--rate", type=int, default=0, help="instead, new calls each second")
    parser.add_argument("--threads", type=int, default=0, help="as many threads, and no tasks")
    parser.add_argument("--seconds", type=float, help="of each fault; default: 2, with --rate 15")
    names = {**burst.SCENARIOS, **stream.SCENARIOS}
    parser.add_argument("--scenario", action="append", choices=names, help="default: all")
    parser.add_argument("--variant", action="append", choices=VARIANTS, help="default: all")
    options = parser.parse_args()
    workload = stream if options.rate else burst
    options.seconds = options.seconds or workload.SECONDS
    if others := set(options.scenario or ()) - set(workload.SCENARIOS):
        parser.error(f"{', '.join(sorted(others))}: {'omit' if options.rate else 'add'} --rate")
    asyncio.run(workload.print_rows(options))


if __name__ == "__main__":
    main()
