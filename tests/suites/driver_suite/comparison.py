"""Finds the tests in PyMongo's suite that pass with its clients but fail with saferetry's."""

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

from saferetry._tools.lab.mongod import Mongod
from tests.suites.driver_suite.plugin import OUTCOMES_VARIABLE, SWAP_VARIABLE

REPOSITORY = Path(__file__).parents[3]
FOLDER = REPOSITORY / ".out" / "driver-suite"  # holds the downloaded suite and pytest's logs
EXPECTED = Path(__file__).with_name("expected.toml")
# Loaded as a top-level module, because another project's suite may also be a package named `tests`.
PLUGIN = Path(__file__).with_name("plugin.py")

PLAIN = "plain"  # the mode that uses PyMongo's own clients
# The environment variables that each mode sets.
MODES: Mapping[str, Mapping[str, str]] = {
    PLAIN: {},
    "no-retry": {SWAP_VARIABLE: "1", "SAFERETRY_RETRY_MS": "0"},
    "default": {SWAP_VARIABLE: "1"},
}
_TEST_TIMEOUT = 150  # seconds
# Some tests write more than fits into the default cache of a test server.
_LARGER_CACHE = ("--wiredTigerEngineConfigString", "cache_size=1G")

# The error of each test by test id, or an empty string if it passed. Skipped tests are absent.
Outcomes = dict[str, str]


@dataclass(frozen=True)
class Comparison:
    """The result of running PyMongo's tests with saferetry's clients.

    Attributes:
        passed: How many tests passed.
        expected_failures: The reason for each failure that `expected.toml` lists, by test id.
        shared_failures: How many other tests failed, but fail with PyMongo's clients too.
        regressions: The error of each test that fails only with saferetry's clients, by test id.
    """

    passed: int
    expected_failures: Mapping[str, str]
    shared_failures: int
    regressions: Mapping[str, str]


def compare(mode: str, tests: Collection[str]) -> Comparison:
    """Run tests (files, folders or ids) in a mode, then rerun failures with PyMongo's clients.

    Raises:
        RuntimeError: pytest could not run the tests.
    """
    outcomes = _run_pymongo_tests(mode, tests, log_name=mode)
    failures = _failures(outcomes)
    expected = {
        test: reason
        for test, error in failures.items()
        if (reason := _expected_reason(mode, test, error))
    }
    unexpected = failures.keys() - expected.keys()
    baseline = _run_pymongo_tests(PLAIN, unexpected, log_name=f"{mode}-plain")
    suspects = baseline.keys() - _failures(baseline).keys()
    # Timing-sensitive tests can fail on a busy machine, so a regression must fail twice.
    rerun = _run_pymongo_tests(mode, suspects, log_name=f"{mode}-rerun")
    return Comparison(
        passed=len(outcomes) - len(failures),
        expected_failures=expected,
        shared_failures=len(baseline) - len(suspects),
        regressions=_failures(rerun),
    )


def _failures(outcomes: Outcomes) -> Outcomes:
    return {test: error for test, error in outcomes.items() if error}


def _expected_reason(mode: str, test: str, error: str) -> str | None:
    """Return why a failure is acceptable, if `expected.toml` lists its mode, test and error."""
    for expected in tomllib.loads(EXPECTED.read_text(encoding="utf-8"))["expected"]:
        test_matches = any(substring in test for substring in expected["tests"])
        error_matches = any(substring in error for substring in expected["errors"])
        if test_matches and error_matches and mode in expected["modes"]:
            return expected["reason"]
    return None


def _run_pymongo_tests(mode: str, tests: Collection[str], log_name: str) -> Outcomes:
    if not tests:
        return {}
    suite = download_suite()
    arguments = ["-m", "default or default_async"]
    # There is no secondary, and these tests would wait 30 seconds for one.
    arguments += ["-k", "not secondary_read"]
    arguments += [f"--timeout={_TEST_TIMEOUT}", "--timeout-method=signal"]
    arguments += ["-p", "no:hypothesispytest"]
    # The suite treats warnings as errors, and older versions of it get some from newer versions of
    # pytest-asyncio and cryptography.
    arguments += ["-W", "ignore::pytest.PytestDeprecationWarning", "-W", "ignore:DSA is deprecated"]
    return run_suite(suite, [*arguments, *tests], mode, suite / f"{log_name}.log")


def run_suite(suite: Path, arguments: Collection[str], mode: str, log: Path) -> Outcomes:
    """Run another project's tests against a new server, and write pytest's output to `log`.

    Raises:
        RuntimeError: pytest could not run the tests.
    """
    with (
        TemporaryDirectory(prefix="driver-suite-") as folder,
        Mongod(extra_args=_LARGER_CACHE) as mongod,
    ):
        outcomes_file = Path(folder) / "outcomes"
        outcomes_file.touch()
        environment = _environment(mode, mongod.port, outcomes_file)
        command = [sys.executable, "-m", "pytest", "--override-ini=addopts="]
        command += ["-v", "--tb=short", f"--basetemp={folder}/tmp"]
        command += ["-p", "no:cacheprovider", "-p", "no:xdist", "-p", PLUGIN.stem]
        command += ["-p", "no:rerunfailures"]  # it would repeat any test that is marked flaky
        command += arguments
        with log.open("w") as output:
            process = subprocess.run(
                command, cwd=suite, env=environment, stdout=output, stderr=output, check=False
            )
        if process.returncode not in (pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED):
            raise RuntimeError(f"pytest exited with status {process.returncode}: see {log}")
        return _read_outcomes(outcomes_file)


def _environment(mode: str, port: int, outcomes_file: Path) -> dict[str, str]:
    inherited = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("SAFERETRY_", "PYTEST_"))
    }
    return {
        **inherited,
        **MODES[mode],
        "DB_IP": "127.0.0.1",
        "DB_PORT": str(port),
        "MONGODB_DSN": f"mongodb://127.0.0.1:{port}/test",
        "PYTHONPATH": f"{PLUGIN.parent}:{os.environ.get('PYTHONPATH', '')}",
        OUTCOMES_VARIABLE: str(outcomes_file),
    }


def _read_outcomes(path: Path) -> Outcomes:
    outcomes: Outcomes = {}
    for line in path.read_text(encoding="utf-8").splitlines():
        test, error = json.loads(line)
        # Subtests and teardown report separately. Keep the first error.
        outcomes[test] = outcomes.get(test) or error
    return outcomes


def download_suite() -> Path:
    """Return the folder with the installed PyMongo's tests, downloading it with pip if necessary.

    Not thread-safe.
    """
    suite = FOLDER / f"pymongo-{pymongo.version}"
    if suite.exists():
        return suite
    FOLDER.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=FOLDER) as name:
        folder = Path(name)
        command = [sys.executable, "-m", "pip", "download", "--quiet", "--no-deps"]
        command += ["--no-binary", "pymongo", "--dest", name, f"pymongo=={pymongo.version}"]
        subprocess.run(command, check=True)
        with tarfile.open(next(folder.glob("*.tar.gz"))) as archive:
            archive.extractall(folder, filter="data")
        source = next(folder.glob("pymongo-*/"))
        # Move the packages away, or they would shadow the installed ones.
        for package in ("pymongo", "bson", "gridfs"):
            (source / package).rename(folder / package)
        source.rename(suite)
    return suite
