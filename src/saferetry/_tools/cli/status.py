"""`saferetry status`: how far behind an app is, what needs an operator, and what to do."""

import datetime as dt
import os
import re
import shlex
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated

import typer
from pymongo.errors import PyMongoError

from saferetry._base import clock
from saferetry._base.error_codes import error_name
from saferetry._tools.cli import output
from saferetry._tools.cli.options import (
    URI_VARIABLE,
    AppReference,
    Kafka,
    Uri,
    find_kafka_config,
    load_app,
)
from saferetry._tools.inspection.status import read_report
from saferetry._worker.health.model import AppReport, TopicReport
from saferetry._worker.health.problems import Command, Problem, problems_in
from saferetry._worker.registry import registry_of

_WATCH_INTERVAL = 5.0  # seconds
_MAY_HAVE_SECRET = re.compile(r"@|password|authMechanismProperties", re.IGNORECASE)


@dataclass(frozen=True, slots=True)
class _Target:
    """The arguments that name the app and its servers, which each suggested command repeats."""

    reference: str
    uri: str | None
    kafka: str | None

    def spell(self, command: Command) -> str:
        """Return a command for the shell. "URI" stands for one that may have credentials."""
        words = command.words(self.reference)
        if self.uri and self.uri != os.environ.get(URI_VARIABLE):
            words += ["--uri", "URI" if _MAY_HAVE_SECRET.search(self.uri) else self.uri]
        if self.kafka and command.needs_kafka:
            words += ["--kafka", self.kafka]
        return shlex.join(words)


def status(
    reference: AppReference,
    *,
    uri: Uri = None,
    kafka: Kafka = None,
    as_json: Annotated[bool, typer.Option("--json", help="Print one line of JSON.")] = False,
    watch: Annotated[
        bool, typer.Option("--watch", help="Repeat every five seconds, until Ctrl-C.")
    ] = False,
) -> None:
    """Show an app's lag, failures and outbox, and a remedy for each problem.

    It changes nothing, and needs no running consumer. Exits with status 1 if there is a problem.
    Lag alone is no problem, and the command does not check that consumers run. The end and the lag
    include the messages behind an open Kafka transaction, which is no problem either. A dash or
    `null` is an unknown value. In JSON, each topic has its `open_transactions`, and each of the
    `problems` has a `summary`, `remedies` and a `kind`:

    - Servers: `kafka_unknown`, `standalone`, `unauthorized`.
    - Missing offsets: `no_offsets`, `offset_missing`, `offset_required`.
    - A changed log: `log_truncated`, `messages_deleted`, `other_cluster`.
    - An interrupted `seek --forget-keys`: `unfinished_repair`.
    - Consumed messages: `message_stuck`, `failure_streak`, `dead_letters`, `lost_letters`.
    - Published messages: `blocked_topic`, `messages_overdue` (after a minute).
    - After-commit calls and timers: `calls_failing`, `calls_overdue`, `parked_calls`.
    - Work that this release cannot process: `unknown_calls`, `unknown_letters`, `other_app`.
    - Changed parameters or a changed `key=`, in a sample of the timers: `timers_do_not_fit`.
    """
    app = load_app(reference, uri)
    settings = find_kafka_config(kafka)
    target = _Target(reference, uri, kafka)

    def show() -> bool:
        report = read_report(app.name, registry_of(app), settings)
        problems = list(problems_in(report))
        if as_json:
            output.print_json(_as_json(report, problems, target))
        else:
            if watch:
                output.new_screen()
            _print(report, problems, target)
        return bool(problems)

    if watch:
        _repeat(show)
    else:
        raise typer.Exit(show())


def _repeat(show: Callable[[], object]) -> None:
    """Call `show` until an interrupt, also through an outage of MongoDB."""
    with suppress(KeyboardInterrupt):
        while True:
            started = clock.monotonic()
            try:
                show()
            except PyMongoError as exc:
                output.note(f"{_now()}: cannot read from MongoDB: {error_name(exc)}")
            # Slow servers get at least as much rest as the last round took.
            clock.sleep(max(_WATCH_INTERVAL, clock.monotonic() - started))


def _now() -> str:
    return dt.datetime.now(dt.UTC).isoformat(timespec="seconds")


def _print(report: AppReport, problems: Sequence[Problem], target: _Target) -> None:
    output.say(f"App {report.app} in the database {report.database}, at {_now()}")
    _print_table(
        ("PARTITION", "OFFSET", "END", "LAG", "OLDEST"),
        [
            (f"{topic.name}/{each.number}", each.offset, each.end, each.lag, _age(each.oldest))
            for topic in report.topics
            for each in topic.partitions
        ],
    )
    _print_table(
        ("TOPIC", "FAILED IN A ROW", "DEAD LETTERS", "LOST LETTERS"),
        [
            (
                topic.name,
                _streak_length(topic),
                topic.waiting_letters,
                None if topic.lost_letters is None else len(topic.lost_letters),
            )
            for topic in report.topics
        ],
    )
    backlog = report.outbox.backlog
    oldest = "" if backlog["oldest"] is None else f", oldest {backlog['oldest']:.0f} s"
    held = sum(topic.held for topic in report.outbox.topics)
    messages = f"{backlog['messages']} ({held} held)" if held else backlog["messages"]
    timers = f", scheduled timers {backlog['scheduled']}" if backlog["scheduled"] else ""
    output.say()
    output.say(
        f"Outbox: messages {messages}, calls {backlog['calls']}, "
        f"parked calls {backlog['parked']}{timers}{oldest}"
    )
    if held:
        output.say("A held message was sent, and stays until consumers can see it.", indent=2)
    _print_open_transactions(report)
    for problem in problems:
        _print_problem(problem, target)
    if not problems:
        output.say()
        output.say("No problems were found.")
    if any(each.lag for topic in report.topics for each in topic.partitions):
        output.say()
        output.say("If a lag does not fall, check that a consumer runs, and read its log.")


def _print_table(headers: Sequence[str], rows: Sequence[Sequence[object]]) -> None:
    if rows:
        output.say()
        output.table(headers, rows)


def _print_open_transactions(report: AppReport) -> None:
    """Print a note. It is no problem, because a healthy producer nearly always has one open."""
    places = [
        f"{topic.name}/{each.number} at offset {each.open_transaction}"
        for topic in report.topics
        for each in topic.partitions
        if each.open_transaction is not None
    ]
    if places:
        output.say()
        output.say(f"NOTE: A Kafka transaction is open in {', '.join(places)}.")
        output.say(
            "Consumers get no message from there on until it ends. If that offset does not move, "
            "find the producer with `kafka-transactions.sh list`, and let it finish.",
            indent=2,
        )


def _print_problem(problem: Problem, target: _Target) -> None:
    output.say()
    output.say(f"PROBLEM: {problem.summary}")
    for remedy in problem.remedies:
        output.say(remedy.advice, indent=2)
        if remedy.command is not None:
            output.verbatim(target.spell(remedy.command), indent=4)


def _age(seconds: float | None) -> str | None:
    return None if seconds is None else f"{seconds:.0f} s"


def _streak_length(topic: TopicReport) -> int:
    return 0 if topic.streak is None else topic.streak.length


def _as_json(report: AppReport, problems: Sequence[Problem], target: _Target) -> dict[str, object]:
    outbox = report.outbox
    return {
        "app": report.app,
        "database": report.database,
        "time": _now(),
        "topics": [_topic_as_json(topic) for topic in report.topics],
        "outbox": {
            **outbox.backlog,
            "held": sum(topic.held for topic in outbox.topics),
            "blocked_topics": {topic.name: topic.error for topic in outbox.blocked_topics},
        },
        "problems": [_problem_as_json(problem, target) for problem in problems],
    }


def _topic_as_json(topic: TopicReport) -> dict[str, object]:
    return {
        "topic": topic.name,
        "partitions": [
            {
                "partition": each.number,
                "offset": each.offset,
                "end": each.end,
                "lag": each.lag,
                "oldest": each.oldest,
            }
            for each in topic.partitions
        ],
        "open_transactions": [
            {"partition": each.number, "offset": each.open_transaction}
            for each in topic.partitions
            if each.open_transaction is not None
        ],
        "failure_streak": _streak_length(topic),
        "dead_letters": topic.waiting_letters,
        "lost_letters": topic.lost_letters,
    }


def _problem_as_json(problem: Problem, target: _Target) -> dict[str, object]:
    remedies = [
        {"advice": each.advice, "command": each.command and target.spell(each.command)}
        for each in problem.remedies
    ]
    return {"kind": problem.kind, "summary": problem.summary, "remedies": remedies}
