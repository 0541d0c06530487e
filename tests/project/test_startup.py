"""pytest works without make: tests/startup.py, in a copy of the project with a few sample tests."""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile

import pytest

from tests import startup
from tests.startup import DEFAULT_WORKERS, INSTALL_COMMAND, ROOT, requirements

pytestmark = pytest.mark.extended  # most of them start pytest

SAMPLES = """
import pytest

def test_ordinary(): pass

@pytest.mark.slow
def test_slow(): pass

@pytest.mark.real_time
def test_real_time(): pass

@pytest.mark.slice
def test_slice(): pass

@pytest.mark.async_twin
def test_twin(): pass

@pytest.mark.async_twin
@pytest.mark.both_runners
def test_both_runners(): pass
"""
DEFAULT = {"ordinary", "both_runners"}
ALL = {*DEFAULT, "slow", "real_time", "slice", "twin"}


@pytest.fixture
def project(tmp_path):
    (tmp_path / "tests").mkdir()
    modules = ("tests/__init__.py", "tests/earlier_layout.py", "tests/startup.py")
    for name in ("pyproject.toml", "requirements-dev.txt", *modules):
        shutil.copy(ROOT / name, tmp_path / name)
    (tmp_path / "tests/test_samples.py").write_text(SAMPLES)
    return tmp_path


def run_pytest(folder, *arguments, **environment):
    """Run pytest with only the plugins that the configuration needs, which starts sooner."""
    plugins = ["-pxdist", "-pasyncio", "-ptimeout", "--disable-plugin-autoload"]
    return subprocess.run(
        [sys.executable, "-m", "pytest", *plugins, *arguments],
        cwd=folder,
        env=os.environ | {"PYTEST_ADDOPTS": "", **environment},
        capture_output=True,
        text=True,
        check=False,
    )


def passed_tests(run):
    assert run.returncode == 0, run.stdout + run.stderr
    return set(re.findall(r"^PASSED \S+::test_(\w+)", run.stdout, re.MULTILINE))


@pytest.mark.server
def test_plain_pytest_runs_the_default_tests_in_parallel_and_names_the_rest(project):
    run = run_pytest(project, "-rp", "-v", "--maxprocesses=2")
    assert passed_tests(run) == DEFAULT
    assert "created: 2/2 workers" in run.stdout
    assert "LoadGroupScheduling" in run.stdout
    assert run.stdout.count("Left out: ") == 1


@pytest.mark.server
@pytest.mark.parametrize("option", ["-n0", "--pdb"])
def test_option_turns_the_workers_off(project, option):
    run = run_pytest(project, "-rp", option)
    assert passed_tests(run) == DEFAULT
    assert " workers" not in run.stdout


@pytest.mark.parametrize(
    ("folder", "arguments", "expected"),
    [
        (".", ["tests/test_samples.py"], ALL),
        (".", ["tests"], ALL),
        ("tests", [], ALL),
        (".", ["tests", "-k", "test_slow"], {"slow"}),
        (".", ["-m", "slow"], {"slow"}),
        (".", ["-m", ""], ALL),
    ],
    ids=["file", "folder", "current folder", "path and -k", "marker", "empty -m"],
)
def test_path_or_marker_replaces_the_defaults(project, folder, arguments, expected):
    run = run_pytest(project / folder, "-rp", *arguments)
    assert passed_tests(run) == expected
    assert " workers" not in run.stdout
    assert "Left out" not in run.stdout


def test_make_has_the_same_number_of_workers():
    assert f"\nWORKERS ?= {DEFAULT_WORKERS}\n" in (ROOT / "Makefile").read_text()


@pytest.mark.parametrize("arguments", [[], ["tests/test_samples.py"]], ids=["plain", "file"])
def test_missing_package_stops_pytest_with_the_command_that_installs_it(project, arguments):
    with (project / "requirements-dev.txt").open("a") as file:
        file.write("absent-package>=1\nfor-another-python; python_version < '3'\n")
    (project / "tests/conftest.py").write_text("import absent_package\n")
    run = run_pytest(project, *arguments)
    assert run.returncode == pytest.ExitCode.USAGE_ERROR
    (line,) = (run.stdout + run.stderr).strip().splitlines()
    assert "(absent-package)" in line
    assert line.endswith(INSTALL_COMMAND)


def test_check_covers_the_projects_own_dependencies_unless_they_need_the_gil(monkeypatch):
    def required_names(gil_disabled):
        monkeypatch.setattr(sysconfig, "get_config_var", {"Py_GIL_DISABLED": gil_disabled}.get)
        return {requirement.name for requirement in requirements()}

    assert required_names(0) >= {"saferetry", "pymongo", "filelock", "py-rattler", "gevent"}
    assert required_names(1).isdisjoint({"py-rattler", "gevent", "pyuwsgi"})


def test_missing_server_stops_plain_pytest_before_any_test(project):
    run = run_pytest(project, LAB_MONGOD=str(project / "absent"))
    assert run.returncode == pytest.ExitCode.USAGE_ERROR
    assert "LAB_MONGOD names" in run.stderr
    assert 'pytest -m "not server"' in run.stderr
    assert "Traceback" not in run.stdout + run.stderr


@pytest.mark.parametrize(
    ("chosen", "needed_bytes", "is_used"),
    [("", 0, True), ("", 2**80, False), ("/var/tmp", 0, False)],
)
def test_memory_is_used_if_it_has_room_and_no_directory_is_chosen(
    tmp_path, monkeypatch, chosen, needed_bytes, is_used
):
    monkeypatch.setattr(startup, "_MEMORY", tmp_path)
    monkeypatch.setattr(startup, "_ROOM_IN_MEMORY", needed_bytes)
    monkeypatch.setattr(tempfile, "tempdir", tempfile.gettempdir())
    monkeypatch.setenv("TMPDIR", chosen)
    startup._keep_temporary_files_in_memory()
    assert os.environ["TMPDIR"] == (str(tmp_path) if is_used else chosen)
    assert (tempfile.gettempdir() == str(tmp_path)) == is_used
