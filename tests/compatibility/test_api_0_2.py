"""Everything that 0.2 documented is still there, and accepts the same calls. Additions are allowed."""

import importlib.metadata
from operator import itemgetter
from typing import get_args

import pytest

from saferetry import Settings, events
from tests.compatibility import fixtures, public_api

RELEASED = fixtures.load("api_0_2")


@pytest.mark.parametrize("released", RELEASED["names"], ids=itemgetter("name"))
def test_a_public_name_keeps_its_parameters_bases_and_attributes(released):
    current = public_api.describe(released["name"])
    assert public_api.broken_parameters(released["parameters"], current["parameters"]) == []
    assert set(released["bases"]) <= set(current["bases"])
    assert set(released["attributes"]) <= set(current["attributes"])


@pytest.mark.parametrize(("name", "default"), RELEASED["settings"])
def test_a_setting_keeps_its_default_argument_and_environment_variable(name, default, monkeypatch):
    other = True if default is False else default + 1
    assert getattr(Settings(), name) == default
    assert getattr(Settings(**{name: other}), name) == other
    monkeypatch.setenv(f"SAFERETRY_{name.upper()}", str(other))
    assert getattr(Settings(), name) == other


@pytest.mark.parametrize("released", RELEASED["commands"], ids=itemgetter("name"))
def test_a_command_keeps_its_arguments_and_options(released):
    (current,) = [command for command in public_api.commands() if command["name"] == released["name"]]
    assert current["arguments"][: len(released["arguments"])] == released["arguments"]
    assert set(released["options"]) <= set(current["options"])
    assert set(released["environment"]) <= set(current["environment"])
    assert set(current["required"]) <= set(released["required"])


def test_every_event_kind_remains():
    assert set(RELEASED["event_kinds"]) <= set(get_args(events.Kind))


def test_every_extra_remains():
    assert set(RELEASED["extras"]) <= set(importlib.metadata.metadata("saferetry").get_all("Provides-Extra"))


@pytest.mark.parametrize(
    ("changed", "broken"),
    [
        pytest.param(lambda a, b=1, *, c=2, d=3: None, [], id="optional parameter added"),
        pytest.param(lambda a=0, b=1, c=2: None, [], id="more calls accepted"),
        pytest.param(lambda a, b=1, *, c=2, d: None, ["d"], id="required parameter added"),
        pytest.param(lambda a, b=1: None, ["c"], id="removed"),
        pytest.param(lambda a, c=2, b=1: None, ["b"], id="moved"),
        pytest.param(lambda a, *, b=1, c=2: None, ["b"], id="made keyword-only"),
        pytest.param(lambda a, b=5, *, c=2: None, ["b"], id="default changed"),
    ],
)
def test_the_comparison_tells_breaking_changes_from_additions(changed, broken):
    released = public_api.parameters_of(lambda a, b=1, *, c=2: None)
    assert public_api.broken_parameters(released, public_api.parameters_of(changed)) == broken
