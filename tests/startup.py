"""A pytest plugin that checks the installation, and chooses the tests that run by default.

It loads before conftest.py, so it imports only the standard library and what pytest itself needs.
"""

from __future__ import annotations

import argparse
import importlib.metadata
import os
import shutil
import sysconfig
import tempfile
import tomllib
from collections.abc import Iterator
from pathlib import Path

import pytest
from packaging.requirements import Requirement

ROOT = Path(__file__).parents[1]
INSTALL_COMMAND = "pip install -r requirements-dev.txt"

# make has no selection of its own, so `make pytest` and `make test` get this one too.
DEFAULT_MARKS = "not (slow or extended or real_time or slice) and (both_runners or not async_twin)"
DEFAULT_WORKERS = 6

_LEFT_OUT = (
    "Left out: the slow, extended and real-time tests, most async twins, and the suites.",
    "To include them, name a file or folder, as in `pytest tests/client/retry`.",
    "CONTRIBUTING.md has the commands for the long suites, Apache Kafka and the last release.",
)
_IS_DEFAULT_RUN = pytest.StashKey[bool]()

_MEMORY = Path("/dev/shm")
_ROOM_IN_MEMORY = 8 * 1024**3  # bytes


def requirements() -> Iterator[Requirement]:
    """Yield what requirements-dev.txt installs on this Python, with saferetry's dependencies."""
    for line in (ROOT / "requirements-dev.txt").read_text().splitlines():
        entry, _, comment = map(str.strip, line.partition("#"))
        if comment.startswith("needs the GIL") and sysconfig.get_config_var("Py_GIL_DISABLED"):
            continue
        if entry.startswith("--editable ."):
            yield from _with_dependencies(Requirement(entry.replace("--editable .", "saferetry")))
        elif entry and not entry.startswith("--"):
            yield Requirement(entry)


def _with_dependencies(saferetry: Requirement) -> Iterator[Requirement]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    yield saferetry
    yield from map(Requirement, project["dependencies"])
    for extra in saferetry.extras:
        yield from map(Requirement, project["optional-dependencies"][extra])


def _is_installed(name: str) -> bool:
    """Return whether any version is installed, because some targets test other versions."""
    try:
        importlib.metadata.distribution(name)
    except importlib.metadata.PackageNotFoundError:
        return False
    return True


def _check_installation() -> None:
    names = {each.name for each in requirements() if not each.marker or each.marker.evaluate()}
    if missing := sorted(name for name in names if not _is_installed(name)):
        first, *others = missing
        packages = f"{first} and {len(others)} more" if others else first
        raise pytest.UsageError(
            f"the tests need packages that are missing ({packages}). "
            f"In {ROOT}, run: {INSTALL_COMMAND}"
        )


def _keep_temporary_files_in_memory() -> None:
    """Use /dev/shm if it has room, because the servers create and sync many small files."""
    if os.environ.get("TMPDIR") or not os.access(_MEMORY, os.W_OK):
        return
    can_run_scripts = not os.statvfs(_MEMORY).f_flag & os.ST_NOEXEC  # which some tests write there
    if can_run_scripts and shutil.disk_usage(_MEMORY).free > _ROOM_IN_MEMORY:
        os.environ["TMPDIR"] = tempfile.tempdir = str(_MEMORY)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(
    early_config: pytest.Config, parser: pytest.Parser, args: list[str]
) -> None:
    """Stop if a package is missing. Add the defaults unless a path or `-m` chooses the tests."""
    _check_installation()
    _keep_temporary_files_in_memory()
    # Without cached bytecode, each of the tests' child processes would compile the library again.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)

    # pytest's own default for -m is the empty string, with which make selects all tests.
    options = parser.parse_known_args(args, argparse.Namespace(markexpr=None))
    is_in_root = early_config.invocation_params.dir == early_config.rootpath
    is_default_run = is_in_root and not options.file_or_dir and options.markexpr is None
    early_config.stash[_IS_DEFAULT_RUN] = is_default_run
    if is_default_run:
        defaults = ["-m", DEFAULT_MARKS]
        if early_config.pluginmanager.has_plugin("xdist") and not options.usepdb:
            defaults += [f"--numprocesses={DEFAULT_WORKERS}", "--dist=loadgroup"]
        args[:0] = defaults  # first, so that the user's options replace them


@pytest.hookimpl(tryfirst=True)
def pytest_sessionstart(session: pytest.Session) -> None:
    """Download MongoDB before the workers start, so that a failure is reported only once."""
    config = session.config
    is_worker = hasattr(config, "workerinput")
    if not config.stash[_IS_DEFAULT_RUN] or config.option.collectonly or is_worker:
        return
    # saferetry may be missing when this module loads.
    from saferetry._tools.lab.binaries import find_mongod, version_of  # noqa: PLC0415
    from saferetry._tools.lab.process import LabError  # noqa: PLC0415

    try:
        version_of(find_mongod())
    except LabError as exc:
        advice = 'Without a server, you can still run: pytest -m "not server"'
        raise pytest.UsageError(f"{exc}\n{advice}") from exc


def pytest_terminal_summary(
    terminalreporter: pytest.TerminalReporter, config: pytest.Config
) -> None:
    """Say what the defaults have left out."""
    if config.stash[_IS_DEFAULT_RUN]:
        for line in _LEFT_OUT:
            terminalreporter.write_line(line)
