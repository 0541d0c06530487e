"""The driver's own tests, run with its clients and with ours, and what differs."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tarfile
import tomllib
from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory

import pymongo
import pytest

from saferetry._demo.mongod import Mongod
from tests.driver_suite.plugin import OUTCOMES, SWAP

REPOSITORY = Path(__file__).parents[2]
FOLDER = REPOSITORY / ".out" / "driver-suite"  # the suite, and what pytest says
EXPECTED = Path(__file__).with_name("expected.toml")
PLUGIN = Path(__file__).with_name(
    "plugin.py"
)  # found by its own name: other suites too are called `tests`
PLAIN = "plain"
MODES: Mapping[str, Mapping[str, str]] = {
    PLAIN: {},
    "no-retry": {SWAP: "1", "SAFERETRY_RETRY_MS": "0"},
    "default": {SWAP: "1"},
}
_LONGEST_TEST = 150  # seconds
_MORE_CACHE = (
    "--wiredTigerEngineConfigString",
    "cache_size=1G",
)  # some tests write more than the lab's servers hold

Outcomes = dict[
    str, str
]  # by test id: the error, or nothing if it passed; what was skipped is not there


@dataclass(frozen=True)
class Comparison:
    """What became of the suite's tests with our clients.

    Attributes:
        passed: how many passed.
        expected: why those that failed as they are listed to are right to, by test id.
        same: how many others failed, and do not pass with the driver's clients either.
        wrong: the errors of those that do, by test id.
    """

    passed: int
    expected: Mapping[str, str]
    same: int
    wrong: Mapping[str, str]


def compare(mode: str, tests: Collection[str]) -> Comparison:
    """Run tests (files, folders or ids) with our clients, and those that fail with the driver's.

    Raises:
        RuntimeError: pytest could not run them.
    """
    ours = _run(mode, tests, mode)
    failed = _failed(ours)
    expected = {
        test: reason for test, error in failed.items() if (reason := _reason(mode, test, error))
    }
    plain = _run(PLAIN, failed.keys() - expected.keys(), f"{mode}-plain")
    different = plain.keys() - _failed(plain).keys()
    wrong = _failed(
        _run(mode, different, f"{mode}-again")
    )  # tests that are in a hurry fail on a busy machine
    return Comparison(len(ours) - len(failed), expected, len(plain) - len(different), wrong)


def _failed(outcomes: Outcomes) -> Outcomes:
    return {test: error for test, error in outcomes.items() if error}


def _reason(mode: str, test: str, error: str) -> str:
    """Return why a test need not pass, if it is listed for this mode and with this error."""
    for entry in tomllib.loads(EXPECTED.read_text(encoding="utf-8"))["expected"]:
        is_one = any(part in test for part in entry["tests"]) and any(
            part in error for part in entry["errors"]
        )
        if is_one and mode in entry["modes"]:
            return str(entry["reason"])
    return ""


def _run(mode: str, tests: Collection[str], log_name: str) -> Outcomes:
    if not tests:
        return {}
    suite = unpacked()
    arguments = [
        *(
            "-m",
            "default or default_async",
            "-k",
            "not secondary_read",
        ),  # there is none: they wait 30 s for it
        *(f"--timeout={_LONGEST_TEST}", "--timeout-method=signal", "-p", "no:hypothesispytest"),
        # An older suite with a newer pytest-asyncio and cryptography: it takes warnings for errors.
        *("-W", "ignore::pytest.PytestDeprecationWarning", "-W", "ignore:DSA is deprecated"),
        *tests,
    ]
    return run_suite(suite, arguments, mode, suite / f"{log_name}.log")


def run_suite(suite: Path, arguments: Collection[str], mode: str, log: Path) -> Outcomes:
    """Run somebody else's tests on a server of their own.

    Raises:
        RuntimeError: pytest could not run them.
    """
    with (
        TemporaryDirectory(prefix="driver-suite-") as folder,
        Mongod(extra_args=_MORE_CACHE) as mongod,
    ):
        outcomes = Path(folder) / "outcomes"
        environment = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("SAFERETRY_", "PYTEST_"))
        }
        environment |= {
            "DB_IP": "127.0.0.1",
            "DB_PORT": str(mongod.port),
            OUTCOMES: str(outcomes),
            **MODES[mode],
        }
        environment["MONGODB_DSN"] = f"mongodb://127.0.0.1:{mongod.port}/test"
        environment["PYTHONPATH"] = f"{PLUGIN.parent}:{os.environ.get('PYTHONPATH', '')}"
        command = [
            *(
                sys.executable,
                "-m",
                "pytest",
                "--override-ini=addopts=",
                "-v",
                "--tb=short",
                f"--basetemp={folder}/tmp",
            ),
            *("-p", "no:cacheprovider", "-p", "no:xdist", "-p", PLUGIN.stem, *arguments),
        ]
        outcomes.touch()
        with log.open("w") as output:
            ended = subprocess.run(
                command, cwd=suite, env=environment, stdout=output, stderr=output, check=False
            )
        if ended.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            raise RuntimeError(f"pytest ended with {ended.returncode}: see {log}")
        found: Outcomes = {}
        for line in outcomes.read_text(encoding="utf-8").splitlines():
            test, error = json.loads(line)
            found[test] = (
                found.get(test) or error
            )  # a test has several: its subtests, its tear-down
        return found


def unpacked() -> Path:
    """Return where the suite of the installed driver is, downloaded with pip the first time. Not thread-safe."""
    suite = FOLDER / f"pymongo-{pymongo.version}"
    if not suite.exists():
        FOLDER.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=FOLDER) as name:
            folder = Path(name)
            command = [
                sys.executable,
                "-m",
                "pip",
                "download",
                "--quiet",
                "--no-deps",
                "--no-binary",
                "pymongo",
            ]
            subprocess.run([*command, "--dest", name, f"pymongo=={pymongo.version}"], check=True)
            with tarfile.open(next(folder.glob("*.tar.gz"))) as archive:
                archive.extractall(folder, filter="data")
            source = next(folder.glob("pymongo-*/"))
            for shadow in (
                "pymongo",
                "bson",
                "gridfs",
            ):  # they would stand in front of the installed ones
                (source / shadow).rename(folder / shadow)
            source.rename(suite)
    return suite
