"""Measure what a secret among its arguments adds to a call of `@app.once`.

The CPU time is that of the whole process, because other threads compute the slow hashes. The memory
is the growth of the process's peak while 40 threads each call with a new password.
"""

from __future__ import annotations

import argparse
import resource
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import count

from saferetry import App, MongoClient
from saferetry._tools.lab.mongod import Mongod

LOGINS = 40
# For each variant, the password of the call with a given number.
VARIANTS: dict[str, Callable[[int], str]] = {
    "a token, which stays fast": lambda number: f"{number:032}",
    "the same secret each time": lambda _: "a setting",
    "a new password each time": lambda number: f"password {number}",
}


def peak_megabytes() -> float:
    unit = 1 if sys.platform == "darwin" else 1024
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * unit / 1e6


def main() -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.passwords", description=__doc__)
    parser.add_argument("--calls", type=int, default=200, help="for each variant")
    options = parser.parse_args()
    numbers = count()
    with Mongod() as server, MongoClient(server.uri, socketTimeoutMS=60_000) as client:

        @App("accounts", client, database="bench").once(key="user")
        def set_password(user: int, password: str) -> None:
            client.bench.users.insert_one({"_id": user, "length": len(password)})

        def call(password_of: Callable[[int], str]) -> None:
            number = next(numbers)
            set_password(number, password_of(number))

        token, _, new_password = VARIANTS.values()
        call(token)
        with ThreadPoolExecutor(LOGINS) as threads:
            list(threads.map(call, [token] * LOGINS))
            before = peak_megabytes()
            list(threads.map(call, [new_password] * LOGINS))
        print(f"{LOGINS} logins at once add {peak_megabytes() - before:.0f} MB")

        for variant, password_of in VARIANTS.items():
            call(password_of)
            started = time.process_time()
            for _ in range(options.calls):
                call(password_of)
            milliseconds = 1000 * (time.process_time() - started) / options.calls
            print(f"{variant:28}{milliseconds:6.1f} ms of CPU time for each call")


if __name__ == "__main__":
    main()
