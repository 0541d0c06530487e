"""The files of the driver's own suite that matter most here; the whole: `make driver-suite`."""

from __future__ import annotations

import pytest

from tests.driver_suite.comparison import compare

FILES = ("bulk", "retryable_writes_unified")


@pytest.mark.xdist_group("driver-suite")  # in one worker: the suite is downloaded once
@pytest.mark.timeout(1800)
@pytest.mark.parametrize(
    ("mode", "folder"), [("no-retry", "test"), ("default", "test/asynchronous")]
)
def test_the_drivers_own_tests_pass_with_our_clients(mode: str, folder: str) -> None:
    compared = compare(mode, [f"{folder}/test_{name}.py" for name in FILES])
    assert compared.passed > 0
    assert not compared.wrong
