"""Checks that each case stored and returned the same as in the reference run."""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from pymongo import MongoClient, timeout
from pymongo.collection import Collection
from pymongo.database import Database
from pymongo.errors import PyMongoError
from pymongo.read_concern import ReadConcern

from tests.suites.campaign import asking
from tests.suites.campaign.excuses import are_notes_of_a_read
from tests.suites.campaign.jobs import Event, Job, Variant, read_logs
from tests.suites.campaign.plans import Plan, draw_plan

_MAJORITY_READ_TIMEOUT = 5.0  # seconds
_PROBE_TIMEOUT = 1.0  # seconds


@dataclass
class Report:
    """The findings for one batch of cases.

    Attributes:
        cases: How many cases ran.
        outcome_counts: How many calls returned, raised or were redelivered, by error name.
        answers: How often `may_have_been_applied` said what, and whether the write was stored.
        excused: How many calls raised a server's error, by their `Excuse`.
        calls_beside_queue: How many calls wrote a hot document while others of their process
            waited for a turn.
        failed_cases: A description of each failure, by case number.
        abandoned_transactions: Transactions left open by workers that were not killed.
        cold_starts: How many cold starts ran.
        failed_cold_starts: A description of each cold start that failed.
        control: The report for PyMongo with a retry loop under the same faults.
    """

    cases: int = 0
    outcome_counts: Counter[str] = field(default_factory=Counter)
    answers: Counter[str] = field(default_factory=Counter)
    excused: Counter[str] = field(default_factory=Counter)
    calls_beside_queue: int = 0
    failed_cases: dict[int, str] = field(default_factory=dict)
    abandoned_transactions: list[str] = field(default_factory=list)
    cold_starts: int = 0
    failed_cold_starts: list[str] = field(default_factory=list)
    control: Report | None = None

    @property
    def failure_count(self) -> int:
        return (
            len(self.failed_cases) + len(self.failed_cold_starts) + len(self.abandoned_transactions)
        )


@dataclass(frozen=True)
class Outcome:
    """How one call of a handler ended."""

    event: str
    value: Any  # the result, or the name of the error
    details: list[str] = field(compare=False)

    @property
    def label(self) -> str:
        return self.event if self.event == Event.RETURNED else f"{self.event} {self.value}"

    @property
    def is_read_timeout(self) -> bool:
        return self.value == "NetworkTimeout" and are_notes_of_a_read(self.details)


def compare_with_reference(client: MongoClient, job: Job) -> Report:
    """Compare the documents and logs of a job's variant with those of the reference run."""
    effects = _read_effects(client[job.variant])
    expected_effects = _read_effects(client[Variant.REFERENCE])
    outcomes = _read_outcomes(job.folder, job.variant)
    expected_outcomes = _read_outcomes(job.folder, Variant.REFERENCE)

    queued = sum(event == Event.QUEUED for event, *_ in read_logs(job.folder, job.variant))
    report = Report(cases=len(job.cases), calls_beside_queue=queued)
    for case in job.cases:
        report.outcome_counts.update(outcome.label for outcome in outcomes[case])
        plan = draw_plan(job.seed, case, job.focus)
        timed_out = any(outcome.is_read_timeout for outcome in outcomes[case])
        if job.has_failovers and timed_out and not plan.is_decorated:
            # A read that waits for an outage to end looks like a slow query, which the client does
            # not repeat. The handler has then stopped halfway, unlike in the reference run.
            continue
        problem = _find_problem(
            plan, effects[case], expected_effects[case], outcomes[case], expected_outcomes[case][0]
        )
        if problem:
            report.failed_cases[case] = _describe(plan, problem)
    _check_answers(client, job, report)
    check_excuses(job, report)
    return report


def check_excuses(job: Job, report: Report) -> None:
    """Add each call that has raised a server's error without an excuse to the failures."""
    for event, case, *details in read_logs(job.folder, job.variant):
        if event != Event.GAVE_UP:
            continue
        excuse, error = details
        if excuse:
            report.excused[excuse] += 1
        else:
            problem = f"a call with budget left raised {error}"
            report.failed_cases[case] = _describe(draw_plan(job.seed, case, job.focus), problem)


def _check_answers(client: MongoClient, job: Job, report: Report) -> None:
    """Add each False of `may_have_been_applied` for a stored write or a handler to the failures."""
    stored = {document["_id"] for document in client[job.variant][asking.COLLECTION].find()}
    for event, case, *details in read_logs(job.folder, job.variant):
        if event != Event.ASKED:
            continue
        answer, tag, error = details
        subject = "a stored write" if tag in stored else "an absent write"
        if tag is None:
            subject = "a handler"
        report.answers[f"{answer} for {subject}"] += 1
        if not answer and (tag is None or tag in stored):
            problem = f"may_have_been_applied is False for {subject}, after {error}"
            report.failed_cases[case] = _describe(draw_plan(job.seed, case, job.focus), problem)


def find_unreplicated_successes(client: MongoClient, job: Job) -> dict[int, str]:
    """Describe the cases that have returned although a rollback would still undo their writes.

    The final comparison alone could miss them, because a later delivery redoes the lost work.
    """
    # The workers keep running, so the order of these reads matters.
    outcomes = _read_outcomes(job.folder, job.variant)
    local = client.get_database(job.variant, read_concern=ReadConcern("local"))
    majority = client.get_database(job.variant, read_concern=ReadConcern("majority"))
    collections = local.list_collection_names()
    if client.server_info()["versionArray"][0] < 7:
        collections = [name for name in collections if _is_readable(majority[name])]
    applied = _read_effects(local, collections)
    with timeout(_MAJORITY_READ_TIMEOUT):
        durable = _read_effects(majority, collections)

    problems = {}
    for case in job.cases:
        has_returned = any(outcome.event == Event.RETURNED for outcome in outcomes[case])
        if has_returned and applied[case] != durable[case]:
            plan = draw_plan(job.seed, case, job.focus)
            if not plan.handler.may_omit_writes and not plan.handler.may_write_later:
                problem = (
                    f"returned when a majority had {dict(durable[case])} of {dict(applied[case])}"
                )
                problems[case] = _describe(plan, problem)
    return problems


def _is_readable(collection: Collection) -> bool:
    """Before 7.0, a majority read of a new collection waits for the stalled replication."""
    try:
        with timeout(_PROBE_TIMEOUT):
            collection.find_one()
    except PyMongoError as exc:
        if not exc.timeout:
            raise
        return False
    return True


def _describe(plan: Plan, problem: str) -> str:
    return f"{plan.handler.name} ({plan.mode}, {plan.faults}, {plan.positions}): {problem}"


def _find_problem(
    plan: Plan,
    effects: Counter[str],
    expected_effects: Counter[str],
    outcomes: list[Outcome],
    expected_outcome: Outcome,
) -> str | None:
    """Describe how a case deviates from the reference run, or return None if it is correct."""
    outcomes = [outcome for outcome in outcomes if outcome.event != Event.REDELIVERED]
    if len(outcomes) != len(plan.positions):
        return f"finished {len(outcomes)} times instead of {len(plan.positions)}"

    if expected_outcome.event == Event.RAISED:
        # A failed call must store nothing, but the reference run has no transaction to abort.
        expected_effects = Counter()
    if plan.mode in plan.handler.may_fail_in:
        outcomes = [outcome for outcome in outcomes if outcome.event == Event.RETURNED]
        if plan.is_decorated and not outcomes:
            expected_effects = Counter()

    unexpected = [outcome for outcome in outcomes if outcome != expected_outcome]
    if unexpected:
        return f"ended with {unexpected} instead of {expected_outcome}"

    extra = effects - expected_effects
    missing = expected_effects - effects
    if extra or (missing and not plan.handler.may_omit_writes):
        return f"stored {dict(effects)} instead of {dict(expected_effects)}"
    return None


def _read_outcomes(folder: str, variant: str) -> defaultdict[int, list[Outcome]]:
    """Return the outcomes that the workers of one variant logged, by case number."""
    outcomes = defaultdict(list)
    for event, case, value, *details in read_logs(folder, variant):
        if event in (Event.REDELIVERED, Event.RETURNED, Event.RAISED):
            outcomes[case].append(Outcome(event, value, details))
    return outcomes


def _read_effects(
    database: Database, collections: list[str] | None = None
) -> defaultdict[int, Counter[str]]:
    """Return how often each write was applied to these or to all collections, by case number."""
    effects = defaultdict(Counter)
    for collection in database.list_collection_names() if collections is None else collections:
        if collection.startswith("saferetry"):
            continue
        for document in database[collection].find():
            for case, effect in _effects_in(collection, document):
                effects[case][effect] += 1
    return effects


def _effects_in(collection: str, document: dict[str, Any]) -> Iterator[tuple[int, str]]:
    """Yield the case number and a description of each write that shows in a document."""
    document_id = document.pop("_id")
    if "cases" in document:
        # A shared counter, which lists the cases that incremented it.
        cases = document["cases"]
        count = document["count"]
        for case in cases:
            yield case, f"in {collection} {document_id}"
        if count != len(cases):
            yield cases[0], f"{collection} {document_id} counts {count} instead of {len(cases)}"
    elif collection.startswith("fs."):
        # The id of a GridFS file is its case number.
        yield document.get("files_id", document_id), collection
    elif "case" in document:
        times = document.pop("times", 1)
        content = json.dumps(document, default=str, sort_keys=True)
        for _ in range(times):
            yield document["case"], f"{collection} {content}"
