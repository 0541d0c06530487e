"""A call under `timeoutMS` completes even if an outage has used most of its time."""

import pytest
from pymongo import _csot

from saferetry import events
from tests.support import fail_command
from tests.support.driving import done

FAILED_TO_SATISFY_READ_PREFERENCE = 133
TIMEOUT = 400  # seconds
FAILURES = 3

WRITES = {
    "create_index": lambda c: c.create_index("state"),
    "Django's save": lambda c: c.update_many({"_id": 1}, {"$set": {"state": "paid"}}),
    "insert_one": lambda c: c.insert_one({"_id": 1}),
}


@pytest.fixture
def outage(driven_clock, request):
    """A function that lets each failure take 30% of the timeout, and calls `end` at the last."""

    def begin(end):
        failures = []

        def on_failure(event):
            failures.append(event.kind)
            driven_clock.advance(0.3 * TIMEOUT)
            _csot.DEADLINE.set(_csot.DEADLINE.get() - 0.3 * TIMEOUT)
            if len(failures) == FAILURES:
                end()

        request.addfinalizer(events.listen(on_failure))
        return failures

    return begin


@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_write_that_cannot_be_resent_starts_with_the_time_that_is_left(
    api, cluster, open_proxies, login, database_name, outage, write
):
    balancer = open_proxies.enter_context(cluster.routers[0].load_balancer())
    uri = f"mongodb://127.0.0.1:{balancer.port}/{database_name}?loadBalanced=true&retryWrites=false"
    client = api.client(uri, timeoutMS=1000 * TIMEOUT, **login)
    balancer.arm(mode="refuse_new")
    failures = outage(balancer.recover)
    assert await done(write(client[database_name].c))
    assert failures == FAILURES * ["resent"]


async def test_read_outlasts_a_shard_that_mongos_cannot_reach(service, admin, outage):
    service.connect(timeoutMS=1000 * TIMEOUT)
    await service.insert("k")
    with fail_command(
        admin,
        app_name=service.app.name,
        commands=["count"],
        errorCode=FAILED_TO_SATISFY_READ_PREFERENCE,
    ) as end:
        failures = outage(end)
        assert await done(service.db.c.estimated_document_count()) == 1
    assert failures == FAILURES * ["resent"]
