"""A call that 0.16 or a later release left in the outbox gets back what plain BSON has lost of its arguments."""

from saferetry.testing import drain
from tests.compatibility import handlers_0_16 as service
from tests.compatibility import outbox_0_3
from tests.compatibility.handlers_0_3 import describe
from tests.compatibility.harness.record_fixtures import database
from tests.compatibility.harness.release import each_release_since

__all__ = ["database"]

release = each_release_since("0.16")


def test_a_pending_call_gets_its_tuples_times_and_secrets(database):
    outbox_0_3.calls.clear()
    stored = database.saferetry_outbox.find_one({"app": service.app.name})
    assert stored["losses"]

    drain(service.app)

    arguments = [service.SLOT, service.Login(token="s3cret"), ("east", 4)]
    assert outbox_0_3.calls == [["remind", stored["id"], describe(arguments)]]
