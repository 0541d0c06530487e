"""A PyMongo that keeps the names of saferetry's hooks, but goes round them, is refused."""

import json
import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pymongo
import pytest

pytestmark = pytest.mark.slow  # starts many processes

ROOT = Path(__file__).parents[3]
WRITES_IN_HANDLERS = (
    "handler insert",
    "handler insert_and_catch",
    "handler insert_or_raise",
    "nested insert",
    "nested insert_and_catch",
    "nested insert_or_raise",
)


def without_override(method):
    """Return an alteration that calls PyMongo's own method, as inlining it would."""
    return (
        rf"\b(self|session|self\.session)\.{method}\(",
        (
            rf"next(vars(c)['{method}'] for c in type(\1).__mro__"
            rf" if c.__module__.startswith('pymongo') and '{method}' in vars(c))(\1, "
        ),
    )


def round_dispatch(method):
    """Return an alteration after which one of the client's methods avoids `_retry_internal`."""
    return (
        rf"(?s)(def {method}\(.*?)self\._retry_internal\(",
        r"\1(globals().get('AsyncMongoClient') or MongoClient)._retry_internal(self, ",
    )


UNBOUND = (r"self\._get_bound_session\(\)", "_SESSION.get()")
OWN_WRITE_CONCERN = (r"self\._write_concern_for\(session\)", "self.write_concern")

# The alterations, the scenarios that must be refused, and what the error must say.
DRIVERS = {
    "the bound session is inlined": (
        [UNBOUND],
        [*WRITES_IN_HANDLERS, "handler read"],
        "an operation outside the handler's transaction",
    ),
    "writes avoid the dispatch": (
        [round_dispatch("_retry_with_session")],
        # The record of a handler that only reads is a write too.
        [*WRITES_IN_HANDLERS, "handler read", "outside insert", "outside insert_with_session"],
        "'insert' past the (statement log|retry policy)",
    ),
    "writes with the application's session avoid the dispatch": (
        [round_dispatch("_retry_with_session")],
        ["handler insert_with_session_and_catch"],
        "'insert' past the retry policy",
    ),
    "reads with the application's session avoid the dispatch": (
        [round_dispatch("_retryable_read")],
        ["handler read_with_session"],
        "'aggregate' outside the handler's transaction",
    ),
    "reads avoid the dispatch": (
        [round_dispatch("_retryable_read")],
        ["handler read"],
        "'aggregate' past the statement log",
    ),
    "sessions are started directly": (
        [without_override("_start_session")],
        ["outside insert", "outside insert_with_session", "handler insert"],
        "a session that saferetry has not started",
    ),
    "commands are not shown to the session": (
        [without_override("_apply_to")],
        ["outside insert", "handler insert"],
        "without showing it to its session",
    ),
    "the write concern is read directly": (
        [OWN_WRITE_CONCERN],
        ["handler insert_unacknowledged"],
        "a write outside the handler's transaction",
    ),
}


@pytest.fixture
def run_altered(tmp_path, mongod, database_name):
    """Copy and alter the installed driver, and return the outcome of each scenario on it."""

    def run(alterations, scenarios):
        copy = shutil.copytree(Path(pymongo.__file__).parent, tmp_path / "pymongo")
        for pattern, replacement in alterations:
            changed = set()
            for path in copy.rglob("*.py"):
                source, count = re.subn(pattern, replacement, path.read_text())
                if count:
                    path.write_text(source)
                    changed.add(path.parent.name)
            assert changed >= {"synchronous", "asynchronous"}, f"{pattern} is out of date"
        uri = mongod.uri.replace("/?", f"/{database_name}?")
        search_path = [str(tmp_path), *filter(None, [os.environ.get("PYTHONPATH")])]
        finished = subprocess.run(
            [sys.executable, "-m", "tests.client.driver.altered_program", uri, *scenarios],
            cwd=ROOT,
            env={**os.environ, "PYTHONPATH": os.pathsep.join(search_path)},
            capture_output=True,
            text=True,
            check=False,
        )
        assert finished.returncode == 0, finished.stderr
        report = json.loads(finished.stdout)
        assert Path(report["driver"]).parent == copy
        assert len(report["outcomes"]) == 2 * len(scenarios)
        return report["outcomes"]

    return run


def count_documents(database):
    return sum(database[name].count_documents({}) for name in database.list_collection_names())


@pytest.mark.parametrize("driver", DRIVERS)
def test_bypass_is_refused_and_nothing_is_stored(run_altered, admin, database_name, driver):
    alterations, scenarios, message = DRIVERS[driver]
    outcomes = run_altered(alterations, scenarios)
    refusal = re.compile(rf"DriverMismatchError: PyMongo {pymongo.version} .*{message}")
    assert {name: each for name, each in outcomes.items() if not refusal.match(each)} == {}
    assert count_documents(admin[database_name]) == 0


def test_unaltered_copy_runs_every_scenario(run_altered, admin, database_name):
    scenarios = {scenario for _, scenarios, _ in DRIVERS.values() for scenario in scenarios}
    outcomes = run_altered([], scenarios)
    assert set(outcomes.values()) == {"returned None", "returned 0"}
    assert count_documents(admin[database_name]) >= len(outcomes)
