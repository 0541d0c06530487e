"""Forced reruns in the test's own process."""

import pytest

from saferetry._tools.rerun_plugin.rerunner import Rerunner
from tests.support.driving import api
from tests.tools.testing.conftest import in_memory, on_server

__all__ = ["api", "in_memory", "on_server"]


@pytest.fixture
def found():
    """Force reruns, and return the function that gives their findings."""
    rerunner = Rerunner()
    with rerunner.installed():
        yield rerunner.take_findings


@pytest.fixture(params=["in_memory", pytest.param("on_server", marks=pytest.mark.server)])
def shop(request, api):
    return request.getfixturevalue(request.param)
