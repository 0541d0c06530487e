"""A whole run keeps each finding, and says which handlers it has not checked."""

import re
import shutil
from pathlib import Path

import pytest

from tests.tools.rerun_plugin.running import OPTION, line_of, run_pytest

CASES = Path(__file__).with_name("summary_cases.py")
PLUGINS = ("-ppytest_rerunfailures", "-prequests_mock.contrib._pytest_plugin", "-pxdist.plugin")

pytestmark = [
    pytest.mark.xdist_group("rerun_summary"),  # the tests share their runs
    pytest.mark.slow,  # starts many processes
]


def run_cases(folder, *arguments):
    shutil.copy(CASES, folder)
    return run_pytest(folder, *OPTION, *PLUGINS, "--reruns=2", *arguments, CASES.name)


@pytest.fixture(scope="module", params=["-n0", "-n2"])
def run(request, tmp_path_factory):
    return run_cases(tmp_path_factory.mktemp("run"), request.param)


def test_repeating_a_test_does_not_clear_its_breach(run):
    assert {name: re.findall(r"write to (\w+)", text) for name, text in run.failures.items()} == {
        "test_call": ["call"],
        "test_setup[setup]": ["setup"],
        "test_teardown": ["teardown"],
    }


def test_the_breach_of_an_excused_test_is_listed(run):
    excused = re.findall(r"skipped or expected to fail\n.*\n.*write to (\w+)", run.summary)
    assert excused == ["skipped", "xfailed", "xpassed"]


def test_a_request_is_listed_and_fails_no_test(run):
    assert f"\n  {line_of(CASES, 'request')}: POST (from Sales.ledger.book)\n" in run.summary
    assert "test_flaky_but_correct" in run.passed


def test_unchecked_handlers_are_named_before_the_findings(run):
    unused = ", ".join(f"unused_{number:02}" for number in range(48))
    assert (
        "62 handlers not checked by a rerun: notify, register (summary_cases.namesake), "
        f"{unused}, and 12 more"
    ) in run.summary.partition("To review")[0].replace("\n", " ")


def test_a_verbose_run_names_all_unchecked_handlers(tmp_path):
    assert run_cases(tmp_path, "--verbosity=1").summary.count("unused_") == 60


@pytest.mark.parametrize("plugin", ["requests_mock", "rerunfailures", "respx"])
def test_the_users_plugins_are_not_loaded_into_this_suite(pytestconfig, plugin):
    assert not pytestconfig.pluginmanager.has_plugin(plugin)
