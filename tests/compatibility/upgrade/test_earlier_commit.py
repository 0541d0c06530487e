"""`make run COMMIT=...` runs today's benchmarks and campaigns on an earlier library."""

import os
import subprocess

import pytest

from tests.compatibility.upgrade import releases

ROOT = releases.HERE.parents[2]

pytestmark = pytest.mark.history


def test_a_benchmark_finds_its_servers_beside_the_last_release(tmp_path):
    target = f".out/commit-{releases.COMMITS[releases.LAST]}/src"
    (tmp_path / "src").symlink_to(ROOT / "src")
    subprocess.run(
        ["make", "--file", ROOT / "Makefile", target],
        cwd=tmp_path,
        env={**os.environ, "GIT_DIR": str(ROOT / ".git")},
        check=True,
    )
    usage = releases.python(
        "-m", "benchmarks.payloads", "--help", source=tmp_path / target, cwd=ROOT
    )
    assert "--rows" in usage
