"""Runs all scenarios concurrently with PyMongo and with saferetry, and reports the results."""

import json
import logging
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

import pymongo
from pymongo.errors import PyMongoError
from rich.console import Console

from saferetry._tools.demo.scenarios import EXTRA_SCENARIOS, SCENARIOS, Library, Scenario, Shop
from saferetry._tools.lab.frames import HELLO_COMMANDS
from saferetry._tools.lab.mongod import Mongod
from saferetry._tools.lab.proxy import Proxy
from saferetry.errors import RetryRefusedError, SafeRetryError

_LIBRARIES: tuple[Library, ...] = ("PyMongo", "saferetry")
_TIMES = {0: "never", 1: "once", 2: "twice"}
_IDLE_TIMEOUT = 30.0  # seconds


@dataclass(frozen=True, slots=True)
class Result:
    """The result of one scenario with one library. The field names are keys of the JSON report.

    Attributes:
        count: The value found in the database.
        error: The class name of the exception that reached the caller, if any.
        is_right: Whether `count` is correct and no error but `RetryRefusedError` was raised.
        text: A human-readable summary.
        seconds: The scenario's duration.
    """

    count: int
    error: str | None
    is_right: bool
    text: str
    seconds: float


_Results = dict[Scenario, dict[Library, Result]]


def run(*, include_extra: bool, report: Path | None) -> int:
    """Run the scenarios, print the results, and return how many of them saferetry failed.

    Args:
        include_extra: Whether to run `EXTRA_SCENARIOS` too.
        report: A file to write the results to as JSON.

    Raises:
        LabError: mongod could not be started, or a fault was not injected.
    """
    scenarios = SCENARIOS + EXTRA_SCENARIOS if include_extra else SCENARIOS
    # Keep saferetry's warnings off stderr: the demo reports the same faults itself.
    logging.getLogger("saferetry").addHandler(logging.NullHandler())
    console = Console(highlight=False, soft_wrap=True)
    with Mongod() as mongod:
        server_version = mongod.version
        console.print(
            f"mongod {server_version}. Each scenario runs the same code with "
            f"PyMongo {pymongo.version} and saferetry.\n"
            "Like many applications, the code makes up to three attempts on network errors.\n"
        )
        results = _run_concurrently(scenarios, mongod, console)

    failures = _count_failures(results)
    console.print(
        f"\n[bold]PyMongo failed {failures['PyMongo']} of {len(scenarios)} scenarios, "
        f"saferetry failed {failures['saferetry']}[/bold]"
    )
    if report is not None:
        _write_report(report, server_version, results)
    return failures["saferetry"]


def _run_concurrently(scenarios: Sequence[Scenario], mongod: Mongod, console: Console) -> _Results:
    """Start all scenarios at once, and print their results in order as they become available."""
    results: _Results = {}
    with ThreadPoolExecutor(len(scenarios) * len(_LIBRARIES)) as pool:
        futures = {
            (scenario, library): pool.submit(_run_scenario, scenario, library, mongod)
            for scenario in scenarios
            for library in _LIBRARIES
        }
        for number, scenario in enumerate(scenarios, 1):
            with console.status(scenario.title):
                results[scenario] = {
                    library: futures[scenario, library].result() for library in _LIBRARIES
                }
            console.print(f"[bold]{number}. {scenario.title}[/bold]")
            for library, result in results[scenario].items():
                verdict = "[green]pass[/green]" if result.is_right else "[red]FAIL[/red]"
                console.print(f"   {library:9}  {verdict}  {result.text}")
    return results


def _run_scenario(scenario: Scenario, library: Library, mongod: Mongod) -> Result:
    """Run one scenario with one library, using a separate database and proxy."""
    name = f"{scenario.run.__name__}_{library}".lower()
    started = time.monotonic()
    error: Exception | None = None
    with Proxy(mongod.port) as proxy, mongod.direct() as observer:
        shop = Shop(proxy.uri(name, appName=name) + scenario.uri_options, library)
        with shop.client:
            try:
                scenario.run(shop, proxy)
            except (PyMongoError, SafeRetryError) as exc:
                error = exc
            proxy.recover()
        _wait_until_idle(observer, name)
        count = scenario.count(observer[name])

    retry_refused = isinstance(error, RetryRefusedError)
    text = scenario.outcome.format(count=count, times=_TIMES.get(count, f"{count} times"))
    if error:
        explanation = "the retry was refused" if retry_refused else "the caller got an error"
        text += f"; {explanation} ({type(error).__name__})"
    return Result(
        count=count,
        error=type(error).__name__ if error else None,
        is_right=count == scenario.expected and (error is None or retry_refused),
        text=text,
        seconds=round(time.monotonic() - started, 1),
    )


def _wait_until_idle(observer: pymongo.MongoClient[Any], app_name: str) -> None:
    """Wait until two polls find no operation of an application: one may be on its way."""
    pipeline: list[dict[str, Any]] = [
        {"$currentOp": {"allUsers": True}},
        {"$match": {"appName": app_name, "active": True}},
    ]
    deadline = time.monotonic() + _IDLE_TIMEOUT
    was_idle = False
    while True:
        operations = observer.admin.aggregate(pipeline)
        running = {next(iter(each.get("command", {})), "") for each in operations} - HELLO_COMMANDS
        if was_idle and not running:
            return
        if time.monotonic() > deadline:
            raise TimeoutError(f"after {_IDLE_TIMEOUT:g} s the server is still running {running}")
        was_idle = not running
        time.sleep(0.05)


def _count_failures(results: _Results) -> dict[Library, int]:
    return {
        library: sum(not by_library[library].is_right for by_library in results.values())
        for library in _LIBRARIES
    }


def _write_report(path: Path, server_version: str, results: _Results) -> None:
    """Write the results as JSON. Programs read this file, so its keys must stay stable."""
    rows = []
    for scenario, by_library in results.items():
        row = {"scene": scenario.run.__name__, "title": scenario.title, "right": scenario.expected}
        for library, result in by_library.items():
            row[library] = asdict(result)
        rows.append(row)
    report = {
        "mongod": server_version,
        "pymongo": pymongo.version,
        "wrong": _count_failures(results),
        "scenes": rows,
    }
    path.write_text(json.dumps(report, indent=2))
