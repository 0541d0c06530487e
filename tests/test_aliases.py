"""The former spellings of public names work without a warning, and are documented only once."""

# ruff: noqa: S301 - the pickles are the tests' own

from __future__ import annotations

import copy
import dataclasses
import itertools
import pickle
import re
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from typer.testing import CliRunner

from saferetry import App, PartitionStatus, Settings, _aliases, errors
from saferetry._cli.main import app as command_line
from saferetry._consumer.admin.redrive import LetterFilter
from saferetry.errors import ConfigurationError, SafeRetryError
from saferetry.testing import MockClient, feed, make_message

ROOT = Path(__file__).parent.parent
SETTING_NAMES = ["record_ms", "handler_retry_ms"]
# `pickle.dumps(Settings(record_ms=7), protocol=0)` in release 0.3.
RELEASED_PICKLE = (
    b"ccopy_reg\n_reconstructor\np0\n(csaferetry.settings\nSettings\np1\nc__builtin__\nobject\np2\n"
    b"Ntp3\nRp4\n(lp5\nI20000\naI7\naI0\naI14\naI0\naI0\naI00\nab."
)
# Three former names are also ordinary words, so only their use as names counts.
FORMER_NAME = re.compile(
    r"\btogether(=|`|\": \d)|\bstop_after\b|\brecord_ms\b|SAFERETRY_RECORD_MS|RefusedInRecordError"
    r"|\.health\b|`health\b|\bat_work\b|saferetry replay|`replay`"
)


def new_app() -> App:
    return App("shop", MockClient(), database="shop")


@pytest.mark.parametrize(
    ("options", "sizes"),
    [
        ({}, [5]),
        ({"together": 2}, [2, 2, 1]),
        ({"max_batch_size": 2}, [2, 2, 1]),
        ({"together": 2, "max_batch_size": 2}, [2, 2, 1]),
        ({"together": 1}, [5]),
        ({"max_batch_size": 1}, [1] * 5),
    ],
    ids=str,
)
def test_either_keyword_limits_a_batch(options: dict[str, Any], sizes: list[int]) -> None:
    app = new_app()
    seen = []

    @app.topic("orders", batch=True, **options)
    def handle(messages) -> None:
        seen.append(len(messages))

    feed(app, "orders", *[b"1"] * 5)
    assert seen == sizes


@pytest.mark.parametrize("keyword", ["stop_after", "max_consecutive_failures"])
def test_either_keyword_limits_the_failures(keyword: str) -> None:
    app = new_app()

    @app.topic("orders", dead_letters="dead", **{keyword: 2})
    def handle(message) -> None:
        raise ValueError

    with pytest.raises(SafeRetryError, match=r"^2 messages .* max_consecutive_failures=None"):
        feed(app, "orders", *[b"1"] * 3)


@pytest.mark.parametrize(
    "options",
    [
        {"together": 1, "max_batch_size": 2},
        {"stop_after": None, "max_consecutive_failures": 10},
        {"stop_after": 10, "max_consecutive_failures": None},
    ],
    ids=str,
)
def test_contradicting_keywords_are_refused(options: dict[str, Any]) -> None:
    with pytest.raises(ConfigurationError, match="contradicts"):
        new_app().topic("orders", **options)


def test_an_unknown_keyword_is_refused() -> None:
    with pytest.raises(TypeError, match="unexpected keyword argument 'togther'"):
        new_app().topic("orders", togther=2)


@pytest.mark.parametrize("name", SETTING_NAMES)
def test_a_setting_is_given_and_read_under_either_name(name: str, monkeypatch) -> None:
    monkeypatch.setenv(f"SAFERETRY_{name.upper()}", "7")
    assert Settings().record_ms == Settings().handler_retry_ms == 7
    for other in SETTING_NAMES:
        settings = Settings(**{other: 8})
        assert settings.record_ms == settings.handler_retry_ms == 8
        assert "handler_retry_ms=8," in repr(settings)


@pytest.mark.parametrize("name", SETTING_NAMES)
def test_settings_are_copied_and_changed_under_either_name(name: str) -> None:
    settings = Settings(**{name: 7})
    for each in (settings, copy.deepcopy(settings), pickle.loads(RELEASED_PICKLE)):
        assert each == pickle.loads(pickle.dumps(each)) == settings
        assert dataclasses.replace(each, keep_days=1).handler_retry_ms == 7
        assert dataclasses.replace(each, **{name: 8}) == Settings(handler_retry_ms=8)
    assert Settings(**{**dataclasses.asdict(settings), "record_ms": 8}).handler_retry_ms == 8


def test_a_subclass_of_the_settings_takes_the_new_name() -> None:
    @dataclasses.dataclass(frozen=True, kw_only=True)
    class Extended(Settings):
        region: str = "eu"

    assert dataclasses.replace(Extended(record_ms=7), handler_retry_ms=8).record_ms == 8


def test_contradicting_settings_are_refused_unless_saferetry_is_disabled(monkeypatch) -> None:
    with pytest.raises(ConfigurationError, match="handler_retry_ms=8 contradicts record_ms=7"):
        Settings(record_ms=7, handler_retry_ms=8)
    monkeypatch.setenv("SAFERETRY_RECORD_MS", "7")
    monkeypatch.setenv("SAFERETRY_HANDLER_RETRY_MS", "8")
    with pytest.raises(ConfigurationError, match="contradicts SAFERETRY_RECORD_MS=7"):
        Settings()
    assert Settings(disabled=True).disabled


def test_both_variables_may_be_set_alike_without_a_warning(monkeypatch, caplog) -> None:
    monkeypatch.setenv("SAFERETRY_RECORD_MS", "7")
    monkeypatch.setenv("SAFERETRY_HANDLER_RETRY_MS", "7\r")
    assert Settings().handler_retry_ms == 7
    assert not caplog.records


def test_the_error_is_one_class() -> None:
    assert (
        pickle.loads(b"csaferetry.errors\nRefusedInRecordError\n.") is errors.TransactionUsageError
    )


def test_dead_letters_are_found_by_either_name_of_the_error() -> None:
    names = ["RefusedInRecordError", "TransactionUsageError"]
    for asked, stored in itertools.product(names, repeat=2):
        letter = SimpleNamespace(error=stored, message=make_message())
        assert LetterFilter(errors=[asked]).matches(letter)
        assert not LetterFilter(errors=["KeyError"]).matches(letter)


def test_health_returns_the_dicts_of_release_0_3(monkeypatch) -> None:
    status = PartitionStatus(
        topic="orders",
        partition=3,
        offset=None,
        end_offset=None,
        lag=None,
        paused=True,
        seconds_in_flight=1.5,
        seconds_since_progress=2.5,
    )
    app = new_app()
    monkeypatch.setattr(app, "partitions", lambda: [status])
    assert app.health() == [
        {"partition": "orders/3", "lag": 0, "at_work": 1.5, "rests": True, "moved": 2.5}
    ]


def test_the_former_command_works_but_is_not_listed() -> None:
    listing = CliRunner().invoke(command_line, ["--help"]).output
    assert "seek" in listing
    assert "replay" not in listing
    assert "Move an app's" in CliRunner().invoke(command_line, ["replay", "--help"]).output


def test_type_checkers_accept_both_names(tmp_path: Path) -> None:
    program = tmp_path / "program.py"
    program.write_text(
        """
from dataclasses import replace
from saferetry import App, Settings
from saferetry.errors import RefusedInRecordError, TransactionUsageError

app = App("shop")
app.topic("a", together=2, stop_after=None)
app.topic("b", max_batch_size=2, max_consecutive_failures=None)
app.topic("c", together="2")  # type: ignore[arg-type]
app.topic("d", togther=2)  # type: ignore[call-arg]
former: int = replace(Settings(record_ms=1), record_ms=2).record_ms
new: int = replace(Settings(handler_retry_ms=1), handler_retry_ms=2).handler_retry_ms
error: RefusedInRecordError = TransactionUsageError()
lag: int = app.health()[0]["lag"] + (app.partitions()[0].lag or 0)
"""
    )
    command = [sys.executable, "-m", "mypy", "--strict", str(program)]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout


def test_former_names_appear_only_where_they_are_declared_or_listed() -> None:
    files = [ROOT / "README.md"]
    for folder in ("benchmarks", "docs", "examples", "src", "tests"):
        files += [*(ROOT / folder).rglob("*.py"), *(ROOT / folder).rglob("*.md")]
    exempt = ("src/saferetry/_aliases.py", "tests/compatibility/", "tests/test_aliases.py")
    found = {
        name: lines
        for file in files
        if not (name := file.relative_to(ROOT).as_posix()).startswith(exempt)
        and (lines := [line for line in file.read_text().splitlines() if FORMER_NAME.search(line)])
    }
    table = found.pop("docs/upgrading.md")
    for row, (former, new) in zip(table, _aliases.NEW_NAMES.items(), strict=True):
        assert re.match(rf"\|[^|]*{former}[^|]*\|[^|]*{new}", row)
    declarations = {
        "src/saferetry/app.py": 1,
        "src/saferetry/errors.py": 2,
        "src/saferetry/settings.py": 1,
    }
    assert {name: len(lines) for name, lines in found.items()} == declarations
