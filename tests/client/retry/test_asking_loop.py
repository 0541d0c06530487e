"""The manual's tenacity loop, which repeats a write only if it cannot have been applied."""

import pytest
import tenacity
from pymongo.errors import ConnectionFailure, NetworkTimeout

from saferetry import Settings
from saferetry.errors import may_have_been_applied
from tests.support import PATIENCE, eventually
from tests.support.driving import done
from tests.support.replica_set import ReplicaSet
from tests.support.service import sync_only
from tests.support.timeouts import short_socket_timeout

INCREMENT = {"$inc": {"n": 1}}


def is_safe_to_repeat(error):
    return isinstance(error, ConnectionFailure) and not may_have_been_applied(error)


async def increment_in_a_loop(api, collection, predicate, **options):
    @tenacity.retry(retry=tenacity.retry_if_exception(predicate), reraise=True, **options)
    @api.function
    async def increment():
        await done(collection.update_one({"_id": 0}, INCREMENT))

    return await done(increment())


@pytest.mark.slow  # starts a replica set of three, or restarts a server
@sync_only
@pytest.mark.server
async def test_stalled_replication_doubles_no_increment(api):
    with ReplicaSet(proxied=False) as servers:
        client = api.client(
            servers.uri, w="majority", socketTimeoutMS=0, saferetry=Settings(retry_ms=500)
        )
        asking, blind = client.shop.asking, client.shop.blind
        for collection in (asking, blind):
            collection.insert_one({"_id": 0, "n": 0})
        twice = tenacity.stop_after_attempt(2)

        with servers.stall_replication(), short_socket_timeout("update"):
            with pytest.raises(NetworkTimeout):
                await increment_in_a_loop(api, asking, is_safe_to_repeat, stop=twice)
            with pytest.raises(NetworkTimeout):
                await increment_in_a_loop(api, blind, lambda error: True, stop=twice)

        eventually(lambda: blind.find_one({"n": 2}))
        assert eventually(lambda: asking.find_one()["n"]) == 1
        await api.close()  # while it can still reach the servers


@pytest.mark.deadline_may_pass_first
async def test_loop_rides_out_an_outage_that_began_before_its_call(store):
    store.proxy.arm(mode="refuse_new")
    orders = store.orders(serverSelectionTimeoutMS=50)
    failures = []

    def end_outage_after_three(state):
        failures.append(state.outcome.exception())
        if len(failures) == 3:
            store.proxy.recover()

    await increment_in_a_loop(
        store.api,
        orders,
        is_safe_to_repeat,
        stop=tenacity.stop_after_delay(PATIENCE),
        after=end_outage_after_three,
    )
    assert len(failures) >= 3
    assert store.values() == [1, 0, 0]
