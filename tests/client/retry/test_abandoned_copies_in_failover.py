"""A step-down ends the earlier copy of a multi-document write, and with it the repeat's wait."""

import time

import pymongo
import pytest
from pymongo.errors import NetworkTimeout, NotPrimaryError

from saferetry._base import clock
from saferetry._client.retry.guard import abandoned
from tests.support import PATIENCE, app_name, eventually, random_name, running
from tests.support.driving import done
from tests.support.failpoints import hold_updates
from tests.support.replica_set import ReplicaSet

pytestmark = [
    pytest.mark.server,
    pytest.mark.both_runners,
    pytest.mark.usefixtures("patient_handshakes"),
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
]

CLOSE = {"$set": {"state": "closed"}}


@pytest.fixture(scope="module")
def servers():
    with ReplicaSet(proxied=False) as replica_set:
        yield replica_set


@pytest.fixture
def repeat_through_step_down(api, servers, monkeypatch):
    """Repeats a write whose copy is running, and steps the primary down during the first pause."""
    monkeypatch.setattr(abandoned, "copies", {})

    async def repeat(uri, name):
        def pause(seconds):
            if not stepped_down:
                stepped_down.append(time.monotonic())
                servers.step_down()
            assert time.monotonic() - stepped_down[0] < PATIENCE, "the repeat is still waiting"
            time.sleep(min(seconds, 0.1))

        stepped_down, app = [], app_name()
        with servers.primary(whole=True).direct() as admin:
            admin.shop[name].insert_many({"state": "new"} for _ in range(3))
            hasty, patient = (
                api.client(uri, appName=app, socketTimeoutMS=limit).shop[name] for limit in (100, 0)
            )
            with hold_updates(admin, hasty.full_name, interruptible=True):
                with pytest.raises(NetworkTimeout):
                    await done(hasty.update_many({}, CLOSE))
                eventually(lambda: running(admin, app))
                monkeypatch.setattr(clock, "sleep", pause)
                monkeypatch.setattr(clock, "sleep_async", pause)
                try:
                    await done(patient.update_many({}, CLOSE))
                finally:
                    assert stepped_down

    return repeat


async def test_repeat_goes_to_the_new_primary(servers, repeat_through_step_down):
    name = random_name("c")
    await repeat_through_step_down(servers.uri, name)
    with pymongo.MongoClient(servers.uri) as client:
        assert [each["state"] for each in client.shop[name].find()] == ["closed"] * 3


async def test_repeat_fails_as_in_pymongo_if_its_only_server_is_no_longer_primary(
    servers, repeat_through_step_down
):
    uri = f"mongodb://127.0.0.1:{servers.primary().port}/?directConnection=true"
    with pytest.raises(NotPrimaryError):
        await repeat_through_step_down(uri, random_name("c"))
