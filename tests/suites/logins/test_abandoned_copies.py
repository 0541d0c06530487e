"""A user needs no further privilege to see that an earlier copy of a write is still running."""

import pytest
from pymongo.errors import NetworkTimeout

from saferetry import MongoClient, Settings
from tests.support import eventually, running
from tests.support.failpoints import hold_updates


@pytest.mark.server
@pytest.mark.usefixtures("patient_handshakes")
def test_four_tries_with_only_read_write_leave_one_copy(secured, database, log):
    options = {"socketTimeoutMS": 100, "saferetry": Settings(retry_ms=1), "event_listeners": [log]}
    with (
        MongoClient(secured.create_user(database), **options) as client,
        hold_updates(secured.root, f"{database}.c"),
    ):
        for _ in range(4):
            with pytest.raises(NetworkTimeout):
                client[database].c.update_many({}, {"$set": {"n": 1}})
            eventually(lambda: running(secured.root, database))
    assert log.sends("update") == 1
