"""The keys that a topic of 0.17 or a later release has used stay used, and still tell other work from a duplicate."""

import pytest

from saferetry.errors import KeyReusedError
from saferetry.testing import feed, make_message
from tests.compatibility import handlers_0_17 as service
from tests.compatibility.harness.record_fixtures import database, no_executions_yet
from tests.compatibility.harness.release import each_release_since

__all__ = ["database", "no_executions_yet"]

release = each_release_since("0.17")

OTHER_PAYMENT = service.new_payment(sent_at=1).model_copy(update={"cents": 501})


@pytest.mark.parametrize("sent_at", [2, 1], ids=["equal in what is compared", "identical"])
def test_duplicates_of_the_stored_payments_are_skipped(sent_at):
    service.send_payments(sent_at)
    assert service.invoice(service.new_payment(sent_at)) == "p1"
    assert service.executions == []


@pytest.mark.parametrize(
    "call",
    [
        pytest.param(lambda: feed(service.app, "payments", OTHER_PAYMENT), id="paths of a topic"),
        pytest.param(lambda: feed(service.app, "refunds", make_message(OTHER_PAYMENT, key="a", headers={"id": "r1"})), id="function"),
        pytest.param(lambda: service.invoice(OTHER_PAYMENT), id="paths of a call"),
    ],
)
def test_different_work_under_a_stored_key_is_refused(call):
    with pytest.raises(KeyReusedError):
        call()
    assert service.executions == []
