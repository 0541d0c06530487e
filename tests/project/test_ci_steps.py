"""The runner of the steps of CI and of the release check hides no failure."""

import re
import subprocess
from pathlib import Path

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


def run(*names):
    """Return the exit status, and the outcome of each step in the closing table."""
    process = subprocess.run(
        ["bash", "-c", SCRIPT, "script", *names],
        cwd=Path(__file__).parents[2],
        capture_output=True,
        text=True,
        check=False,
    )
    outcomes = re.findall(r"^(\w+) +\d+ s  (.+)$", process.stdout, re.MULTILINE)
    return process.returncode, dict(outcomes)


def test_failed_step_fails_the_run_after_the_others_have_run():
    assert run() == (1, {"first": "FAILED", "second": "NOT RUN", "third": "passed"})


def test_named_step_runs_alone():
    assert run("third") == (0, {"third": "passed"})


def test_unknown_name_is_refused_before_any_step_runs():
    assert run("third", "fir") == (2, {})
