"""Runs pytest in a process of its own, as a user would, and matches a report to its lines."""

import inspect
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree as ET

from tests.support import driving

ROOT = Path(__file__).parents[3]
OPTION = ("-p", "saferetry.pytest_plugin", "--saferetry-rerun")


@dataclass
class Run:
    """A finished run. `failures` has the report of each failed test, by the test's name."""

    output: str
    passed: set[str]
    failures: dict[str, str]

    @property
    def summary(self):
        return self.output.partition("= saferetry rerun =")[2].partition("short test summary")[0]


def run_pytest(folder, *arguments, **environment):
    results = folder / "results.xml"
    process = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", f"--junitxml={results}", *arguments],
        cwd=folder,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "COLUMNS": "80", **environment},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode in (0, 1), process.stdout + process.stderr
    cases = list(ET.parse(results).iter("testcase"))  # noqa: S314 - pytest has written it
    failures = {
        case.get("name"): problem.text
        for case in cases
        for problem in case
        if problem.tag in ("failure", "error")
    }
    assert process.returncode == bool(failures), process.stdout + process.stderr
    return Run(process.stdout, {case.get("name") for case in cases} - set(failures), failures)


def done(call):
    """Like `driving.done`, but without a frame that would count as the application's line."""
    return call if inspect.isawaitable(call) else driving.done(call)


def places_in(summary):
    """Return the lines that a summary lists, without their folders."""
    return [each.rpartition("/")[2] for each in summary.splitlines() if each.startswith("  ")]


def line_of(file, marker):
    """Return `name:number` for the line of a file that ends with the comment `# marker`."""
    lines = enumerate(Path(file).read_text(encoding="utf-8").splitlines(), 1)
    (number,) = (number for number, line in lines if line.endswith(f"  # {marker}"))
    return f"{Path(file).name}:{number}"
