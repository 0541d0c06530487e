"""The records of 0.18 or a later release still tell apart sentinels, template strings and passwords.

`test_records_0_5.py` repeats the recorded calls themselves.
"""

import pytest

from saferetry.errors import KeyReusedError
from tests.compatibility import handlers_0_18 as service
from tests.compatibility.harness.record_fixtures import database, no_executions_yet
from tests.compatibility.harness.release import each_release_since

__all__ = ["database", "no_executions_yet"]

release = each_release_since("0.18")


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: service.set_password("password-1", "hunter3"), id="password"),
        pytest.param(lambda: service.open_account("account-1", service.Account(password="hunter3", pin="1234")), id="password in a model"),
        pytest.param(lambda: service.open_account("account-1", service.Account(password="hunter2", pin="1235")), id="declared secret"),
        pytest.param(lambda: service.update("patch-1", service.Patch(email=None)), id="None for a sentinel"),
        pytest.param(lambda: service.greet("greeting-1", service.greeting("south")), id="template string"),
    ],
)
def test_different_work_under_a_stored_key_is_refused(call):
    with pytest.raises(KeyReusedError):
        call()
    assert service.executions == []
