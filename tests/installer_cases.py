"""pip, uv and Poetry install saferetry into a new project. `make installers` provides them.

The git URL names this repository, so it installs the last commit.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys

import pytest

from tests.test_docs import BLOCK, ROOT

PROJECT = '[project]\nname = "service"\nversion = "1"\nrequires-python = ">=3.11"\n'
INDEX = (ROOT / "docs/index.md").read_text(encoding="utf-8")
README = (ROOT / "README.md").read_text(encoding="utf-8")
FIRST_EXAMPLE = next(text for kind, _, text in BLOCK.findall(README) if kind == "python")


@pytest.mark.parametrize("source", ["clone", "git", "wheel"])
@pytest.mark.parametrize("installer", ["pip install", "uv add", "poetry add"])
def test_first_example_runs_after_the_documented_installation(installer, source, tmp_path):
    (tmp_path / "pyproject.toml").write_text(PROJECT)
    (tmp_path / "example.py").write_text(FIRST_EXAMPLE)
    environment = {
        **os.environ,
        "PATH": f"{tmp_path / '.venv/bin'}:{os.environ['PATH']}",
        "VIRTUAL_ENV": str(tmp_path / ".venv"),
    }

    def run(*command):
        return subprocess.check_output(command, cwd=tmp_path, env=environment, text=True)

    (wheel,) = (ROOT / ".out/dist").glob("*.whl")
    location = {"clone": ROOT, "git": f"git+file://localhost{ROOT}", "wheel": wheel}[source]
    command = re.search(rf"^{installer} '/path/to/clone.*?'", INDEX, re.MULTILINE)[0]
    if source == "git":
        command = re.sub(r"/path/to/clone(\[.*\])", rf"saferetry\1 @ {location}", command)
    run(sys.executable, "-m", "venv", ".venv")
    run(*shlex.split(command.replace("/path/to/clone", str(location))))

    expected = re.findall(r"^print\(.*\)  # (.+)$", FIRST_EXAMPLE, re.MULTILINE)
    assert run("python", "-I", "example.py").splitlines() == expected
