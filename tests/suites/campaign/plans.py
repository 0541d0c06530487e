"""Draws the handler, deliveries and faults of a case from the seed and the case number.

The order of the random draws and of the tables matters: changing it changes what a seed tests.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass

from tests.suites.campaign.handlers import ASYNC, CLIENT_ONLY, DECORATED, HANDLERS, SYNC, Handler

# The API that each worker process uses.
WORKERS = (SYNC, SYNC, ASYNC, ASYNC)
# These workers may be killed or interrupted. They get only decorated handlers, because the client
# alone guarantees nothing in that event.
KILLABLE_WORKERS = (1, 3)
# A delivery that is not simultaneous is postponed by up to this many cases.
_MAX_DELIVERY_DELAY = 60
# Of every hundred cases, these all write a hot document, so that each process has a queue for it.
_RUSH = range(20, 40)

AUTHENTICATION_FAILED = 18
WRITE_CONFLICT = 112
TEMPORARILY_UNAVAILABLE = 365
INGRESS_REQUEST_RATE_LIMIT_EXCEEDED = 462
TOO_MANY_OPEN_TRANSACTIONS = 509
NOT_WRITABLE_PRIMARY = 10107

# mongos never passes NotWritablePrimary on to a client.
_MONGOS_TRANSIENT_CODES = (
    WRITE_CONFLICT,
    TEMPORARILY_UNAVAILABLE,
    INGRESS_REQUEST_RATE_LIMIT_EXCEEDED,
    TOO_MANY_OPEN_TRANSACTIONS,
)
TRANSIENT_CODES = (*_MONGOS_TRANSIENT_CODES, NOT_WRITABLE_PRIMARY)

_FAULT_WEIGHTS = {
    "lost": 40,  # the command is executed, but its reply is lost
    "cut": 10,  # the connection closes in the middle of the command
    "late": 5,  # the reply is delayed
    "refused": 3,  # the reply is lost, and some new connections are closed at once
    "login": 5,  # the reply is lost, and the next two authentications fail
    "stopped": 1,  # the worker gets SIGSTOP before the reply
    "killed": 1,  # the worker gets SIGKILL before the reply
    "interrupted": 10,  # the handler's task is cancelled, or its thread gets an exception
    "mongod": 20,  # the command is rejected with a transient error in mongod's format
    "mongos": 10,  # the command is rejected with a transient error in mongos's format
}
# The other faults hit up to three consecutive commands.
_SINGLE_COMMAND_FAULTS = ("refused", "login", "stopped", "killed")


@dataclass(frozen=True, slots=True)
class Plan:
    """Everything that was drawn for one case.

    Attributes:
        number: The case number, which is also the idempotency key.
        handler: The handler to call.
        positions: For each worker that gets the case, its sort key in that worker's queue.
        faults: The fault for `(worker, n)` hits the n-th command of the case in that worker.
        is_decorated: Whether the handler runs under `@app.once` or only uses saferetry's client.
    """

    number: int
    handler: Handler
    positions: Mapping[int, int]
    faults: Mapping[tuple[int, int], str]
    is_decorated: bool

    @property
    def mode(self) -> str:
        return DECORATED if self.is_decorated else CLIENT_ONLY


def draw_plan(seed: int, number: int, focus: str = "") -> Plan:
    """Draw a case. The same arguments give the same plan in every process.

    Args:
        seed: The campaign's seed.
        number: The case number.
        focus: Space-separated names of the handlers, faults and mode to draw from. The modes are
            "record" (under `@app.once`) and "client". A category with no name is unrestricted.
    """
    rng = random.Random(f"{seed}/{number}")
    names = focus.split()
    is_in_rush = number % 100 in _RUSH
    usual = [handler for handler in HANDLERS if handler.is_hot or not is_in_rush]
    handler = rng.choice([handler for handler in HANDLERS if handler.name in names] or usual)

    modes = [mode for mode in handler.modes if mode in names] or handler.modes
    is_decorated = DECORATED in modes and (CLIENT_ONLY not in modes or rng.random() < 0.8)
    positions = _draw_positions(rng, number, handler, is_decorated)

    weights = {kind: weight for kind, weight in _FAULT_WEIGHTS.items() if kind in names}
    faults = {}
    for worker in positions:
        if rng.random() < 0.8:
            fault = _draw_fault(rng, weights or _FAULT_WEIGHTS, worker, is_decorated)
            first = rng.randrange(1, 7)
            count = 1 if fault in _SINGLE_COMMAND_FAULTS else rng.choice((1, 2, 2, 3))
            for command in range(first, first + count):
                faults[worker, command] = fault
    return Plan(number, handler, positions, faults, is_decorated)


def _draw_positions(
    rng: random.Random, number: int, handler: Handler, is_decorated: bool
) -> dict[int, int]:
    """Choose which workers get a case, and when. Only decorated handlers get duplicates."""
    eligible = [
        worker
        for worker, api in enumerate(WORKERS)
        if api in handler.apis and (is_decorated or worker not in KILLABLE_WORKERS)
    ]
    deliveries = rng.choice((1, 2)) if is_decorated else 1
    workers = rng.sample(eligible, deliveries)
    is_simultaneous = rng.random() < 0.5
    if is_simultaneous:
        return dict.fromkeys(workers, number)
    return {worker: number + rng.randrange(_MAX_DELIVERY_DELAY) for worker in workers}


def _draw_fault(
    rng: random.Random, weights: Mapping[str, int], worker: int, is_decorated: bool
) -> str:
    """Return the name of a fault, followed by an error code if it is a server error."""
    (kind,) = rng.choices(list(weights), list(weights.values()))
    if kind in ("mongod", "mongos"):
        if not is_decorated:
            # The only one of these errors that the client retries outside a transaction.
            return f"mongod {NOT_WRITABLE_PRIMARY}"
        codes = TRANSIENT_CODES if kind == "mongod" else _MONGOS_TRANSIENT_CODES
        return f"{kind} {rng.choice(codes)}"
    if kind in ("killed", "interrupted") and worker not in KILLABLE_WORKERS:
        return "lost"
    return kind
