"""The example's alerts agree with the exporter and the runbook. `.ci/run alerts` runs them."""

import re
import shlex
from pathlib import Path
from typing import get_args

import pytest
import typer
from prometheus_client import CollectorRegistry

from saferetry import events, metrics
from saferetry._tools.cli.main import app as command_line
from saferetry._worker.health import gauges
from saferetry._worker.health.problems import STORED_KINDS
from saferetry._worker.runtime import lag
from saferetry._worker.runtime.status import PartitionStatus

ROOT = Path(__file__).resolve().parents[2]
RULES = (ROOT / "examples/prometheus/alerts.yml").read_text(encoding="utf-8")
RULE_TESTS = (ROOT / "examples/prometheus/alerts_test.yml").read_text(encoding="utf-8")
RUNBOOK = (ROOT / "docs/runbook.md").read_text(encoding="utf-8")
RECOVERY = (ROOT / "docs/recovery.md").read_text(encoding="utf-8")
COMMANDS = sorted(set(re.findall(r"(?m)^ *saferetry (.+)$", RUNBOOK + RECOVERY)))
ALERTS = re.findall(r"- alert: (\w+)", RULES)


@pytest.fixture
def samples(monkeypatch):
    """What the exporter yields once every kind of event and gauge has a value."""
    monkeypatch.setattr(events, "_listeners", set())
    items = {("shop", kind): 1 for kind in ("messages", "calls", "parked", "scheduled")}
    waiting = gauges._Sample(outbox_items=items, outbox_ages={("shop",): 1.0})
    problems = {("shop", kind): 1 for kind in STORED_KINDS}
    stored = gauges._Sample(problems, letters={("shop", "orders", "lost"): 1}, in_flight={})
    monkeypatch.setattr(gauges, "_samples", {"backlog": waiting, "state": stored})
    registry = CollectorRegistry()
    metrics.to_prometheus(registry)
    for kind in get_args(events.Kind):
        events.emit(kind, app="shop", handler="add", seconds=1.0, topic="orders", messages=1)
    partition = PartitionStatus(
        topic="orders",
        partition=0,
        offset=0,
        end_offset=1,
        lag=1,
        paused=False,
        seconds_in_flight=None,
        seconds_since_progress=0.0,
    )
    with lag.reporting("shop", lambda: [partition]):
        return [sample for family in registry.collect() for sample in family.samples]


def test_the_rules_and_their_tests_use_only_what_is_exported(samples):
    selectors = re.findall(r"\b(saferetry_\w+)(?:\{(.*?)\})?", RULES + RULE_TESTS)
    assert selectors
    for name, matchers in selectors:
        labels = dict(re.findall(r'(\w+)="(.*?)"', matchers))
        labels.pop("instance", None)  # Prometheus adds it
        assert any(
            sample.name == name
            and labels.keys() <= sample.labels.keys()
            and labels.get("kind") in (None, sample.labels.get("kind"))
            for sample in samples
        ), (name, labels)


def test_the_rules_select_only_kinds_of_problems_that_exist():
    (kinds,) = re.findall(r'saferetry:problems:max\{kind=~"(.*?)"', RULES)
    assert set(kinds.split("|")) < set(STORED_KINDS)


def test_each_alert_has_a_rule_test_and_an_entry_in_the_runbook():
    assert set(re.findall(r"alertname: (\w+)", RULE_TESTS)) == set(ALERTS)
    assert re.findall(r"^## (Saferetry\w+)$", RUNBOOK, re.MULTILINE) == ALERTS
    assert re.findall(r"runbook: docs/runbook.md#(\w+)", RULES) == list(map(str.lower, ALERTS))


@pytest.mark.parametrize("event", ["a failed scrape", "a restarted process", "a rolling deploy"])
def test_the_rule_test_of_a_harmless_event_feeds_every_alert(event):
    (case,) = re.findall(rf"name: no alert fires for {event}\n(?:.+\n)+", RULE_TESTS)
    inputs = set(re.findall(r'\bsaferetry_\w+|(?:kind|state)="\w+"', RULES))
    inputs.discard("saferetry_events_created")  # the rules must do without it
    assert [each for each in inputs if each not in case] == []


@pytest.mark.parametrize("line", COMMANDS)
def test_the_command_line_accepts_each_command_of_the_runbook(line):
    command = typer.main.get_command(command_line)
    words = shlex.split(line)
    while hasattr(command, "commands"):
        command = command.commands[words.pop(0)]
    assert command.make_context("saferetry", words).args == []
