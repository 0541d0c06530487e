"""The command line: `saferetry demo`, `saferetry doctor` and `saferetry replay`."""

from __future__ import annotations

import json
import re
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated, Any

from saferetry._validation import extra, install_hint, require

try:
    import typer
except ImportError as exc:
    sys.exit(f"the command line needs {exc.name}: {install_hint('cli')}")

from pymongo.errors import PyMongoError

from saferetry._cli.doctor import examine
from saferetry._demo.process import LabError
from saferetry.client import MongoClient
from saferetry.errors import SafeRetryError

_KAFKA = "host:port, or a file with librdkafka's settings: name=value, one a line."

app = typer.Typer(no_args_is_help=True, add_completion=False, pretty_exceptions_enable=False)


@app.callback()
def about() -> None:
    """Let writes to MongoDB take effect once."""


@app.command()
def demo(
    *,
    every_scene: Annotated[bool, typer.Option("--all", help="Play the rarer scenes too.")] = False,
    report: Annotated[
        Path | None,
        typer.Option("--json", help="Write the results into this file too.", metavar="FILE"),
    ] = None,
) -> None:
    """Show what lost replies and killed processes do to a real mongod, with PyMongo and with saferetry.

    The exit status is 1 if saferetry was wrong anywhere.
    """
    with extra("lab"):
        from saferetry._demo import demo as lab_demo  # noqa: PLC0415 - the extra `lab` brings its servers

    raise typer.Exit(bool(lab_demo.run(every_scene=every_scene, report=report)))


@app.command()
def doctor(
    uri: Annotated[
        str, typer.Argument(envvar="MONGODB_URI", help="As your service has it, with its database.")
    ],
    *,
    kafka: Annotated[str | None, typer.Option(help=_KAFKA)] = None,
    facts: Annotated[
        bool,
        typer.Option("--facts", help="Try what saferetry leans on, in a collection of its own."),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print a list of objects.")] = False,
) -> None:
    """Say what a deployment gives, and which line to change.

    The exit status is 1 if something must be changed.
    """
    findings = []
    for finding in examine(uri, kafka=_settings(kafka) if kafka else None, with_facts=facts):
        findings.append(finding)
        if not as_json:
            print(f"{finding.topic:13} {finding.found}")
        if not as_json and finding.change:
            print(
                f"{'':13} {'MUST be changed' if finding.is_wrong else 'better'}: {finding.change}"
            )
    if as_json:
        print(json.dumps([asdict(finding) for finding in findings], indent=2))
    raise typer.Exit(any(finding.is_wrong for finding in findings))


@app.command()
def replay(
    name: Annotated[str, typer.Argument(metavar="APP", help="The app's name.")],
    topic: Annotated[str, typer.Argument(metavar="TOPIC")],
    *,
    uri: Annotated[
        str, typer.Option(envvar="MONGODB_URI", help="With the database of the app's records.")
    ],
    kafka: Annotated[str, typer.Option(help=_KAFKA)],
    start: Annotated[
        str,
        typer.Option(
            "--from", metavar="OFFSET", help="Or `earliest`, or `committed`: what Kafka has."
        ),
    ] = "",
    partition: Annotated[int | None, typer.Option(help="Only this one.")] = None,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask.")] = False,
) -> None:
    """Let an app do messages again, or pass over some. Without --from, show how far it is.

    What the messages did in MongoDB is done again, beside what they did before. A running consumer notices with its next
    message, or within a minute.
    """
    with extra("kafka"):
        from saferetry._kafka.seek import go_to, positions  # noqa: PLC0415 - the extra brings what it needs

    with MongoClient[Any](uri) as client:
        found = positions(client, client.get_default_database().name, name, topic, _settings(kafka))
        places = [place for place in found if partition in (None, place.progress.partition)]
        require(places, f"{topic!r} has no partition {partition}")
        print(*places, sep="\n")
        if start:
            is_known = any(place.next is not None for place in places)
            require(is_known, f"{name!r} has never read {topic!r}: is this the app's name?")
            moves = {place: place.target(start) for place in places}
            steps = [0 if place.next is None else to - place.next for place, to in moves.items()]
            again, over = (
                -sum(step for step in steps if step < 0),
                sum(step for step in steps if step > 0),
            )
            print(f"About {again} messages will be done again, and {over} passed over.")
            if not yes:
                typer.confirm("Go on?", abort=True)
            go_to(moves, name, _settings(kafka))


def _settings(kafka: str) -> dict[str, str]:
    """Return librdkafka's settings."""
    file = Path(kafka)
    text = file.read_text(encoding="utf-8") if file.is_file() else f"bootstrap.servers={kafka}"
    return {"log_level": "0", **dict(re.findall(r"^([\w.]+) *= *(.*?) *$", text, re.MULTILINE))}


def main() -> None:
    """Run the command line; an error is told without its traceback."""
    try:
        app()
    except (SafeRetryError, PyMongoError, LabError, ValueError) as exc:
        sys.exit(f"saferetry: {exc}")
