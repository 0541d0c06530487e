"""The runner of the steps in .ci/ hides no failure, and the steps name only what exists."""

import re
import shlex
import subprocess
import sys
from importlib.util import find_spec

from saferetry._tools.lab.binaries import RELEASES
from tests.support.manual import ROOT

MAKEFILE = (ROOT / "Makefile").read_text()
SCRIPTS = "".join(file.read_text() for file in (ROOT / ".ci").iterdir())

SCRIPT = """
set -uo pipefail
source .ci/steps.sh
fail_halfway() { false; true; }
steps() {
  step first fail_halfway
  step second exit "$NOT_RUN"
  step third true
}
run_steps "$@"
"""


def run_script(script, *arguments):
    command = ["bash", "-c", script, "script", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def run(*names):
    """Return the exit status, and the outcome of each step in the closing table."""
    process = run_script(SCRIPT, *names)
    outcomes = re.findall(r"^(\w+) +\d+ s  (.+)$", process.stdout, re.MULTILINE)
    return process.returncode, dict(outcomes)


def test_failed_step_fails_the_run_after_the_others_have_run():
    assert run() == (1, {"first": "FAILED", "second": "NOT RUN", "third": "passed"})


def test_run_ends_with_where_and_why_a_test_of_an_earlier_step_failed(tmp_path):
    (tmp_path / "tests").mkdir()
    (tmp_path / "tests/test_price.py").write_text("def test_price():\n    assert 1 == 2\n")
    step = shlex.join(["cd", str(tmp_path)]) + "; " + shlex.join([sys.executable, "-m", "pytest"])
    errors = run_script(SCRIPT.replace("false; true", step)).stderr
    assert errors.splitlines()[-4:] == [
        "E       assert 1 == 2",
        "tests/test_price.py:2: AssertionError",
        "FAILED tests/test_price.py::test_price - assert 1 == 2",
        "Failed: first",
    ]


def test_named_step_runs_alone():
    assert run("third") == (0, {"third": "passed"})


def test_unknown_name_is_refused_before_any_step_runs():
    assert run("third", "fir") == (2, {})


def test_programs_and_tests_of_the_steps_exist():
    """Most steps run rarely, so a moved file would otherwise be noticed late."""
    programs = re.findall(r"\btests(?:\.\w+)+", SCRIPTS)
    paths = re.findall(r"\btests/[\w/*.]+", SCRIPTS)
    assert programs
    assert paths
    assert [name for name in programs if find_spec(name) is None] == []
    assert [path for path in paths if not list(ROOT.glob(path))] == []


def test_runs_on_every_server_cover_the_pinned_series():
    series = " ".join(RELEASES)
    assert f"VERSIONS ?= {series}\n" in MAKEFILE
