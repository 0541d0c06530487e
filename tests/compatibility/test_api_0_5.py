"""Everything that 0.5 documented is still there, and accepts the same calls. Additions are allowed."""

from operator import itemgetter

import pytest

from tests.compatibility import fixtures
from tests.compatibility import test_api_0_4 as checks

RELEASED = fixtures.load("api_0_5")


@pytest.mark.parametrize("released", RELEASED["names"], ids=itemgetter("name"))
def test_a_public_name_keeps_its_parameters_bases_and_attributes(released):
    checks.test_a_public_name_keeps_its_parameters_bases_and_attributes(released)


@pytest.mark.parametrize(("name", "default"), RELEASED["settings"])
def test_a_setting_keeps_its_default_argument_and_environment_variable(name, default, monkeypatch):
    checks.test_a_setting_keeps_its_default_argument_and_environment_variable(name, default, monkeypatch)


@pytest.mark.parametrize("released", RELEASED["commands"], ids=itemgetter("name"))
def test_a_command_keeps_its_arguments_and_options(released):
    checks.test_a_command_keeps_its_arguments_and_options(released)


@pytest.mark.parametrize("released", RELEASED["subcommands"], ids="{0[group]} {0[name]}".format)
def test_a_command_of_a_group_keeps_its_arguments_and_options(released):
    checks.test_a_command_of_a_group_keeps_its_arguments_and_options(released)


def test_the_names_of_pymongo_the_event_kinds_and_the_extras_remain(monkeypatch):
    monkeypatch.setattr(checks, "RELEASED", RELEASED)
    checks.test_the_names_of_pymongo_remain_its_own_objects()
    checks.test_every_event_kind_remains()
    checks.test_every_extra_remains()
