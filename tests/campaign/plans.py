"""What a seed and a record's number draw, and what a worker is told."""

from __future__ import annotations

import random
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.campaign.handlers import HANDLERS, Handler

WORKERS = (
    "threads",
    "threads",
    "tasks",
    "tasks",
)  # the consumers: how each one runs several records at a time
MORTAL = (1, 3)  # those that may be killed or interrupted; the import alone promises nothing there
APART = 60  # records between the two deliveries of one that is not delivered to both at once

NOT_NOW = (112, 365, 462, 509, 10107)  # codes that say so
REFUSED_LOGIN = 18
_KINDS = {
    "lost": 40,
    "cut": 10,
    "late": 5,
    "refused": 3,
    "login": 5,
    "stopped": 1,
    "killed": 1,
    "interrupted": 10,
}
_KINDS |= {"mongod": 20, "mongos": 10}  # which say "not now"
_ONE = ("refused", "login", "stopped", "killed")  # once is enough


@dataclass(frozen=True, slots=True)
class Plan:
    """One record."""

    number: int
    handler: Handler
    places: Mapping[int, int]  # for each worker that gets it, when: by its place among the records
    faults: Mapping[
        tuple[int, int], str
    ]  # for (worker, number of the record's command there): what befalls that command
    is_once: bool  # whether the handler is decorated with `once`, or only uses saferetry's client


def plan(seed: int, number: int, focus: str = "") -> Plan:
    """Draw a record; the same arguments draw the same one.

    In `focus` stand names of handlers and faults, then there are no others; and "record" or "client" for only one way.
    """
    draw, words = random.Random(f"{seed}/{number}"), focus.split()
    handler = draw.choice([each for each in HANDLERS if each.name in words] or HANDLERS)
    ways = [way for way in handler.ways if way in words] or handler.ways
    is_once = ways[-1] == "record" or (ways[0] == "record" and draw.random() < 0.8)
    able = [
        worker
        for worker, kind in enumerate(WORKERS)
        if kind in handler.kinds and (is_once or worker not in MORTAL)
    ]
    chosen = draw.sample(able, draw.choice((1, 2)) if is_once else 1)
    together = draw.random() < 0.5
    places = {worker: number + (0 if together else draw.randrange(APART)) for worker in chosen}
    faults: dict[tuple[int, int], str] = {}
    kinds = {kind: weight for kind, weight in _KINDS.items() if kind in words} or _KINDS
    for worker in chosen:
        if draw.random() < 0.8:
            kind = draw.choices(list(kinds), list(kinds.values()))[0]
            if kind in (
                "mongod",
                "mongos",
            ):  # a client alone gets on only after "not primary", which mongos never says
                kind = (
                    f"{kind} {draw.choice(NOT_NOW if kind == 'mongod' else NOT_NOW[:-1])}"
                    if is_once
                    else "mongod 10107"
                )
            if kind in ("killed", "interrupted") and worker not in MORTAL:
                kind = "lost"
            first = draw.randrange(1, 7)
            for command in range(first, first + (1 if kind in _ONE else draw.choice((1, 2, 2, 3)))):
                faults[worker, command] = kind
    return Plan(number, handler, places, faults, is_once)


@dataclass(frozen=True, slots=True)
class Job:
    """What a worker is told."""

    seed: int  # see `plan`
    focus: str
    worker: int  # see `WORKERS`
    way: str  # "once"; "plain": PyMongo with a retry loop; "undisturbed": PyMongo, alone. Also the name of the database
    uri: str  # of the servers, through the network
    elsewhere: str  # of another cluster
    folder: str  # for the logs, and the requests that shall be struck
    numbers: tuple[int, int]  # the first record, and the one after the last
    life: int = 0  # how often the worker was started before

    @property
    def log(self) -> Path:
        """Where the worker writes down what happened."""
        return Path(self.folder) / f"{self.way}-{self.worker}.log"

    @property
    def app_name(self) -> str:
        """What its clients are called."""
        return f"{self.way}-{self.worker}-{self.life}"
