"""The entry point of the command line, with `saferetry doctor` and `saferetry demo`."""

import io
import sys
from dataclasses import asdict
from pathlib import Path
from typing import Annotated

from saferetry._base.validation import extra, install_hint

try:
    import typer
except ImportError as exc:
    sys.exit(f"the command line needs {exc.name}: {install_hint('cli')}")

from saferetry import __version__
from saferetry._base.secrets import Secret
from saferetry._tools.cli import calls, dead_letters, failures, offsets, output, records
from saferetry._tools.cli.doctor import Finding, examine
from saferetry._tools.cli.options import URI_VARIABLE, Kafka, find_kafka_config
from saferetry._tools.cli.run import run as run_worker
from saferetry._tools.cli.status import status as show_status
from saferetry._tools.lab.process import LabError

_TOPIC_WIDTH = 13
_ADVICE_INDENT = _TOPIC_WIDTH + 2
_MONGOSH = "run in mongosh: "

app = typer.Typer(
    no_args_is_help=True,
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="markdown",  # the help is also a page of the manual
)
app.command("run")(run_worker)
app.command("status")(show_status)
app.add_typer(dead_letters.app, name="dead-letters")
app.add_typer(records.app, name="records")
app.add_typer(calls.app, name="calls")


def _print_version(is_requested: bool) -> None:  # noqa: FBT001 - typer passes it by position
    if is_requested:
        output.say(f"saferetry {__version__}")
        raise typer.Exit


@app.callback()
def about(
    *,
    _version: Annotated[
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Show the version and exit."
        ),
    ] = False,
) -> None:
    """Safe retries and idempotent handlers for MongoDB.

    `MODULE:APP`, such as `orders.service:app`, is imported from the current directory, and must not
    call `app.run` at import. If `DJANGO_SETTINGS_MODULE` is set, Django is set up first.

    A command that repairs something says what it will do, and asks. Scripts should pass `--yes`,
    and read `--json`, because the layout of the text may change. Results go to standard output, and
    remarks to standard error. An error gives exit status 1, and wrong usage 2.
    """


@app.command()
def demo(
    *,
    every_scene: Annotated[
        bool, typer.Option("--all", help="Also run the less common scenarios.")
    ] = False,
    report: Annotated[
        Path | None,
        typer.Option("--json", help="Also write the results to FILE as JSON.", metavar="FILE"),
    ] = None,
) -> None:
    """Compare PyMongo and saferetry under lost replies and crashes, on a real mongod.

    It needs the extra `lab`, and downloads a server unless `LAB_MONGOD` or the `PATH` has one.
    Exits with status 1 if saferetry fails a scenario.
    """
    if sys.platform == "win32":
        raise LabError("the demo kills processes with a signal that Windows lacks: run it in WSL")
    with extra("lab"):
        from saferetry._tools.demo.demo import run  # noqa: PLC0415 - optional dependency

    failures = run(include_extra=every_scene, report=report)
    raise typer.Exit(bool(failures))


@app.command()
def doctor(
    uri: Annotated[
        str,
        typer.Argument(
            envvar=URI_VARIABLE,
            parser=Secret,
            metavar="URI",
            help="Your service's MongoDB URI, with its database.",
        ),
    ],
    *,
    kafka: Kafka = None,
    facts: Annotated[
        bool,
        typer.Option(
            "--facts", help="Also probe the server in temporary collections. Needs readWrite."
        ),
    ] = False,
    as_json: Annotated[bool, typer.Option("--json", help="Print the findings as JSON.")] = False,
) -> None:
    """Check a deployment and suggest a fix for each problem.

    It checks the server, the URI, the user's privileges, each app's stored state and, with Kafka
    settings, the connection to Kafka. Exits with status 1 if a change is required.
    """
    kafka_config = find_kafka_config(kafka or None)
    findings = []
    for finding in examine(uri, kafka=kafka_config, with_facts=facts):
        findings.append(finding)
        if not as_json:
            _print_finding(finding)
    if as_json:
        output.print_json([asdict(finding) for finding in findings], indent=2)
    raise typer.Exit(any(finding.is_wrong for finding in findings))


def _print_finding(finding: Finding) -> None:
    output.fields({finding.topic: finding.found}, label_width=_TOPIC_WIDTH)
    if finding.change:
        severity = "REQUIRED" if finding.is_wrong else "recommended"
        advice, marker, commands = finding.change.partition(_MONGOSH)
        output.say(f"{severity}: {advice}{marker}".rstrip(), indent=_ADVICE_INDENT)
        if commands:  # a line break could fall into one of their strings
            output.verbatim(commands, indent=_ADVICE_INDENT)


app.command()(offsets.skip)
app.command()(offsets.seek)


def main() -> None:
    """Run the command line. Bad input and a server's refusal get one line, not a traceback."""
    for stream in sys.stdout, sys.stderr:
        if isinstance(stream, io.TextIOWrapper):  # users' data may not fit the terminal's encoding
            stream.reconfigure(errors="backslashreplace")
    try:
        status = app(prog_name="saferetry", standalone_mode=False)
    except typer.Abort:
        sys.exit("saferetry: cancelled")
    except Exception as exc:
        if isinstance(exc, failures.UsageError):
            if text := failures.describe(exc):  # none if the help was shown instead
                output.verbatim(f"saferetry: {text}", err=True)
            sys.exit(exc.exit_code)
        if not failures.is_expected(exc):
            raise
        sys.exit(f"saferetry: {failures.describe(exc)}")
    sys.exit(int(status or 0))
