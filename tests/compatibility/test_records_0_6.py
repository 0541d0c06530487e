"""A message that 0.6 or a later release declined stays declined, and its key stays free."""

import pytest

from saferetry.errors import KeyReusedError
from tests.compatibility import handlers_0_6 as service
from tests.compatibility.handlers_0_5 import sent
from tests.compatibility.harness.record_fixtures import database, no_executions_yet
from tests.compatibility.harness.release import each_release_since

__all__ = ["database", "no_executions_yet"]

release = each_release_since("0.6")


def test_a_later_message_uses_the_key_once_and_the_declined_one_stays_declined(database):
    assert service.pack_if_paid("order-1", sent(100, b"paid")) == service.pack_if_paid("order-1", sent(100, b"paid"))
    assert service.pack_if_paid("order-1", sent(1, b"placed")) is None
    assert service.executions == ["sync"]
    assert database.effects.count_documents({}) == 1


def test_a_producers_duplicate_of_a_declined_message_runs():
    service.declining("order-3", [sent(104), sent(105)])
    assert service.executions == ["sync"]


def test_a_producers_duplicate_of_a_write_that_matched_nothing_is_skipped():
    service.matching_nothing("order-5", sent(107))
    assert service.executions == []


def test_other_work_under_a_key_that_was_used_after_a_decline_is_refused():
    with pytest.raises(KeyReusedError):
        service.pack_if_paid("order-2", sent(102, b"placed"))
    assert service.executions == []
