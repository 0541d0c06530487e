"""What a release's services do before and after a change of release. Each stage prints JSON.

A stage runs in a process of its own, on that release or on this one. So neither this module nor
a module `stages_0_N` may import `tests.support`. Those modules define any of these names, each
for what was new in their release:

    DEAD_LETTERS                      a topic whose letters are recorded
    create_topics(broker)             creates topics, and the messages that `leave_work` consumes
    connect(client)                   gives the apps a client
    CALLS                             calls of idempotent handlers, by name
    make_async_calls(uri)             makes further calls, and returns their results by name
    leave_work(database, broker, uri) leaves documents for a later release to deal with
    commands(uri, kafka)              returns the arguments of commands with JSON output, by name
    finish_work(database, broker)     deals with what `leave_work` has left
    assert_finished(database, read)   checks the outcome; `read` returns a topic's messages
"""

import asyncio
import io
import json
import math
from contextlib import redirect_stdout
from types import SimpleNamespace
from unittest import mock

import saferetry
from tests.compatibility import command_line, outbox_0_3, reports_0_4, stages_0_3
from tests.compatibility.handlers_0_2 import DATABASE, executions
from tests.compatibility.handlers_0_3 import describe
from tests.compatibility.harness.release import Release

_GROUPS = ("dead-letters", "records", "calls")


def describe_api(_version):
    """Describe the names, the settings and the commands of the installed saferetry."""
    with redirect_stdout(io.StringIO()) as printed:
        stages_0_3.describe_api()
    api = json.loads(printed.getvalue())
    api["subcommands"] = [
        {"group": group, **command}
        for group in _GROUPS
        for command in command_line.subcommands(group)
    ]
    print(json.dumps(api))


def begin(version, uri, kafka):
    """Complete every call, leave unfinished work, and run the commands."""
    release = Release(version)
    with saferetry.MongoClient(uri) as client:
        release.connect(client)
        results, _executed = _make_calls(release, uri)
        # The oldest stage comes last, or its outbox could become overdue while the others run.
        for leave_work in reversed(release.hooks("leave_work")):
            leave_work(client[DATABASE], SimpleNamespace(address=kafka), uri)
        reports = run_commands(release, uri, kafka)
    print(json.dumps({"results": results, "reports": reports}))


def finish(version, uri, kafka):
    """Repeat every call and command, and finish the work."""
    release = Release(version)
    with saferetry.MongoClient(uri) as client:
        release.connect(client)
        results, executed = _make_calls(release, uri)
        reports = run_commands(release, uri, kafka)
        # The oldest stage must come last, because it waits until every app's outbox is empty.
        for finish_work in reversed(release.hooks("finish_work")):
            finish_work(client[DATABASE], SimpleNamespace(address=kafka))
    effects = {"executed": executed, "executions": executions, "calls": outbox_0_3.calls}
    print(json.dumps({"results": results, "reports": reports, **effects}))


def run_commands(release, uri, kafka):
    """Return the name, the exit status and the output of each of a release's commands."""
    commands = {}
    for commands_of_stage in release.hooks("commands"):
        commands |= commands_of_stage(uri, kafka)
    # The reports must not depend on how long ago the documents were stored.
    with mock.patch("saferetry._worker.health.problems._OVERDUE", math.inf):
        return [{"name": name, **reports_0_4.run(arguments)} for name, arguments in commands.items()]


def _make_calls(release, uri):
    """Return the result of each call, and the names of the sync calls whose function ran."""
    results, executed = {}, []
    for name, call in release.calls.items():
        before = len(executions)
        results[name] = call()
        if len(executions) > before:
            executed.append(name)
    for make_async_calls in release.hooks("make_async_calls"):
        results |= asyncio.run(make_async_calls(uri))
    return [(name, describe(result)) for name, result in results.items()], executed
