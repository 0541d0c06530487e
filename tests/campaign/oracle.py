"""Judges a part: each record left, and returned, what an undisturbed execution does."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from pymongo import MongoClient

from tests.campaign.plans import Job, Plan, plan


@dataclass
class Outcome:
    """What was seen."""

    records: int = 0
    ends: Counter[str] = field(
        default_factory=Counter
    )  # how many calls returned, raised, and were made again
    wrong: dict[int, str] = field(
        default_factory=dict
    )  # what was wrong with a record, by its number
    left_open: list[str] = field(default_factory=list)  # transactions that no living process ends
    cold_starts: int = 0
    wrong_cold_starts: list[str] = field(default_factory=list)
    plain: Outcome | None = None  # what PyMongo with a retry loop did beside it


def judge(client: MongoClient[dict[str, Any]], job: Job) -> Outcome:
    """Compare what the workers left with what those without faults did."""
    outcome = Outcome(job.numbers[1] - job.numbers[0])
    left, right = _effects(client[job.way]), _effects(client["undisturbed"])
    ends, right_ends = _ends(job), _ends(replace(job, way="undisturbed"))
    for number in range(*job.numbers):
        outcome.ends.update(
            end[0] if end[0] == "returned" else f"{end[0]} {end[1]}" for end in ends[number]
        )
        ends[number] = [end for end in ends[number] if end[0] != "again"]
        drawn = plan(job.seed, number, job.focus)
        if problem := _problem(
            drawn, left[number], right[number], ends[number], right_ends[number][0]
        ):
            way = "record" if drawn.is_once else "client"
            outcome.wrong[number] = (
                f"{drawn.handler.name} ({way}, {drawn.faults}, {drawn.places}): {problem}"
            )
    return outcome


def _ends(job: Job) -> defaultdict[int, list[Any]]:
    """Return how the calls for each record ended, in one way of doing them."""
    ends = defaultdict[int, list[Any]](list)
    for log in Path(job.folder).glob(f"{job.way}-*.log"):
        for what, number, *rest in map(json.loads, log.read_text().splitlines()):
            if what != "struck":
                ends[number].append([what, *rest])
    return ends


def _problem(
    drawn: Plan, left: Counter[str], right: Counter[str], ends: list[Any], right_end: Any
) -> str:
    """Say what is wrong with a record."""
    if len(ends) != len(drawn.places):
        return f"ended {len(ends)} times instead of {len(drawn.places)}"
    if right_end[0] == "raised":
        right = Counter()  # all or nothing
    if ("record" if drawn.is_once else "client") in drawn.handler.may_fail:
        ends = [end for end in ends if end[0] == "returned"]
        if drawn.is_once and not ends:
            right = Counter()
    if strange := [end for end in ends if end[:2] != right_end[:2]]:
        return f"ended {strange} instead of {right_end}"
    if left - right or (right - left and not drawn.handler.may_lack):
        return f"left {dict(left)} instead of {dict(right)}"
    return ""


def _effects(database: Any) -> defaultdict[int, Counter[str]]:
    """Return what each record left: documents with its number, and its number in lists of others."""
    effects: defaultdict[int, Counter[str]] = defaultdict(Counter)
    for name in database.list_collection_names():
        if not name.startswith("saferetry"):
            for document in database[name].find():
                for record, effect in _parts(name, document):
                    effects[record][effect] += 1
    return effects


def _parts(name: str, document: dict[str, Any]) -> Iterator[tuple[int, str]]:
    identity = document.pop("_id")
    if "records" in document:
        records = document["records"]
        for record in records:
            yield record, f"in {name} {identity}"
        if document["count"] != len(records):
            yield (
                records[0],
                f"{name} {identity} counts {document['count']} instead of {len(records)}",
            )
    elif name.startswith("fs."):
        yield document.get("files_id", identity), name
    elif "record" in document:
        for _ in range(document.pop("times", 1)):
            yield document["record"], f"{name} {json.dumps(document, default=str, sort_keys=True)}"
