"""Everything that 0.5 or a later release documented is still there, and accepts the same calls. Additions are allowed."""

from operator import itemgetter

import pytest

from tests.compatibility import test_api_0_4 as checks
from tests.compatibility.harness.release import releases_since

APIS = {release.version: release.load_api() for release in releases_since("0.5")}


def recorded(section, id_of):
    return [pytest.param(item, id=f"{version}-{id_of(item)}") for version, api in APIS.items() for item in api[section]]


@pytest.mark.parametrize("released", recorded("names", itemgetter("name")))
def test_a_public_name_keeps_its_parameters_bases_and_attributes(released):
    checks.test_a_public_name_keeps_its_parameters_bases_and_attributes(released)


@pytest.mark.parametrize("setting", recorded("settings", itemgetter(0)))
def test_a_setting_keeps_its_default_argument_and_environment_variable(setting, monkeypatch):
    checks.test_a_setting_keeps_its_default_argument_and_environment_variable(*setting, monkeypatch)


@pytest.mark.parametrize("released", recorded("commands", itemgetter("name")))
def test_a_command_keeps_its_arguments_and_options(released):
    checks.test_a_command_keeps_its_arguments_and_options(released)


@pytest.mark.parametrize("released", recorded("subcommands", "{0[group]} {0[name]}".format))
def test_a_command_of_a_group_keeps_its_arguments_and_options(released):
    checks.test_a_command_of_a_group_keeps_its_arguments_and_options(released)


@pytest.mark.parametrize("version", APIS)
def test_the_names_of_pymongo_the_event_kinds_and_the_extras_remain(version, monkeypatch):
    monkeypatch.setattr(checks, "RELEASED", APIS[version])
    checks.test_the_names_of_pymongo_remain_its_own_objects()
    checks.test_every_event_kind_remains()
    checks.test_every_extra_remains()
