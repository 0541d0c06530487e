"""Runs `fork_cases.py`, in a process of its own because the cases change the process id."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.client.driver import fork_cases

pytestmark = pytest.mark.extended


def test_child_forgets_its_parents_state_and_keeps_its_own(mongod, pytestconfig):
    command = [sys.executable, "-m", fork_cases.__name__, mongod.uri]
    process = subprocess.run(
        command, cwd=pytestconfig.rootpath, capture_output=True, text=True, timeout=240, check=False
    )
    assert process.stdout.split() == [case.__name__ for case in fork_cases.CASES], process.stderr
