"""pip, uv and Poetry install saferetry into a new project.

`make release-check STEPS=installers` provides them.

The git URL names this repository, so it installs the last commit.
"""

from __future__ import annotations

import os
import re
import shlex
import subprocess
import sys

import pytest

from tests.support.manual import BLOCK, ROOT

PROJECT = '[project]\nname = "service"\nversion = "1"\nrequires-python = ">=3.14"\n'
INDEX = (ROOT / "docs/index.md").read_text(encoding="utf-8")
README = (ROOT / "README.md").read_text(encoding="utf-8")
SCRIPTS = [text for kind, title, text in BLOCK.findall(README) if kind == "python" and not title]


@pytest.mark.parametrize("source", ["clone", "git", "wheel"])
@pytest.mark.parametrize("installer", ["pip install", "uv add", "poetry add"])
def test_examples_run_after_the_documented_installation(installer, source, tmp_path, mongod):
    (tmp_path / "pyproject.toml").write_text(PROJECT)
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

    assert SCRIPTS
    for script in SCRIPTS:
        on_test_server = script.replace("localhost:27017", f"127.0.0.1:{mongod.port}")
        (tmp_path / "example.py").write_text(on_test_server)
        expected = re.findall(r"^print\(.*\)  # (.+)$", script, re.MULTILINE)
        assert run("python", "-I", "example.py").splitlines() == expected
