"""The most relevant files of PyMongo's test suite. The step `driver-suite` runs them all."""

from __future__ import annotations

import pytest

from tests.suites.driver_suite.comparison import compare

FILES = ("bulk", "retryable_writes_unified")


@pytest.mark.slice
@pytest.mark.xdist_group("driver-suite")  # one worker, so that the suite is downloaded once
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("mode", "folder"), [("no-retry", "test"), ("default", "test/asynchronous")]
)
@pytest.mark.server
def test_pymongo_tests_pass_with_saferetry_clients(mode: str, folder: str) -> None:
    comparison = compare(mode, [f"{folder}/test_{name}.py" for name in FILES])
    assert comparison.passed > 0
    assert not comparison.regressions
