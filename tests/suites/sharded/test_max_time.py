"""The `maxTimeMS` of bulk writes through mongos, which a resend cannot always finish."""

import pytest
from pymongo import DeleteOne, InsertOne, UpdateOne

from saferetry._client.driver.operation import WRITE_COMMANDS
from saferetry.kafka import Budget
from tests.support.driving import done
from tests.support.store import short_backoff

__all__ = ["short_backoff"]

INCREMENT = {"$inc": {"n": 1}}
UPDATE = UpdateOne({"k": 1}, INCREMENT)
UPSERT = UpdateOne({"k": 1}, INCREMENT, upsert=True)
DELETE = DeleteOne({"k": 2})
# With a socket timeout of 5 seconds and a retry budget of 20.
ONE_SEND, WHOLE_BUDGET = 4_750, 19_000


@pytest.mark.usefixtures("patient_handshakes")
async def test_bulk_write_that_a_shard_has_stopped_is_completed(service, shard):
    shard("orders")
    service.plain_db.orders.insert_many([{"k": k, "n": 0} for k in (1, 101)])
    service.connect(socketTimeoutMS=300)
    slow = {"k": 101, "$where": "sleep(600) || true"}
    writes = [UpdateOne({"k": 1}, INCREMENT), UpdateOne(slow, INCREMENT)]
    for ordered in (True, False):
        await done(service.db.orders.bulk_write(writes, ordered=ordered))
    assert service.stored("n", "orders") == [2, 2]
    unordered = [each for each in service.log.commands("update") if not each["ordered"]]
    assert unordered[0]["maxTimeMS"] == 285


async def limits_of(log, write):
    """Return the limit of each write command that a function sends."""
    log.clear()
    await done(write())
    return [command.get("maxTimeMS") for command in log.commands(*WRITE_COMMANDS)]


async def test_only_a_command_that_a_resend_might_not_finish_gets_the_whole_budget(service):
    bulk_write = service.db.c.bulk_write
    cases = [
        (lambda: service.db.c.update_one({"k": 1}, INCREMENT, upsert=True), [ONE_SEND]),
        (lambda: service.db.c.insert_many([{"upsert": True}, {}]), [ONE_SEND]),
        (lambda: bulk_write([UPDATE]), [ONE_SEND]),
        (lambda: bulk_write([UPDATE, UPDATE], ordered=False), [ONE_SEND]),
        (lambda: bulk_write([UPDATE, UPDATE]), [WHOLE_BUDGET]),
        (lambda: bulk_write([UPDATE, UPSERT], ordered=False), [WHOLE_BUDGET]),
        (lambda: bulk_write([UPSERT, DELETE, UPSERT]), [WHOLE_BUDGET, ONE_SEND, WHOLE_BUDGET]),
    ]
    for write, limits in cases:
        assert await limits_of(service.log, write) == limits


async def test_bulk_write_of_a_client_follows_the_same_rule(service):
    if await service.lacks_client_bulk_write():
        return
    name = service.db.c.full_name
    inserts = [InsertOne({}, namespace=name) for _ in range(2)]
    update, upsert = (
        UpdateOne({"k": 1}, INCREMENT, each, namespace=name) for each in (False, True)
    )
    bulk_write = service.client.bulk_write
    cases = [
        (lambda: bulk_write(inserts), [ONE_SEND]),
        (lambda: bulk_write([update, update], ordered=False), [ONE_SEND]),
        (lambda: bulk_write([update, update]), [WHOLE_BUDGET]),
        (lambda: bulk_write([update, upsert], ordered=False), [WHOLE_BUDGET]),
    ]
    for write, limits in cases:
        assert await limits_of(service.log, write) == limits


@pytest.mark.usefixtures("driven_clock")
async def test_whole_budget_ends_with_the_deadline(service):
    with Budget(10):  # of which half a second is kept for an abort
        [limit] = await limits_of(service.log, lambda: service.db.c.bulk_write([UPSERT]))
    assert ONE_SEND < limit <= 9_025


async def test_whole_budget_is_at_least_three_socket_timeouts(service):
    service.connect(socketTimeoutMS=10_000)
    assert await limits_of(service.log, lambda: service.db.c.bulk_write([UPSERT])) == [28_500]


async def test_write_without_any_timeout_has_no_limit(service):
    service.connect(socketTimeoutMS=0)
    assert await limits_of(service.log, lambda: service.db.c.bulk_write([UPSERT])) == [None]


@pytest.mark.usefixtures("driven_clock")
@pytest.mark.parametrize("ordered", [True, False])
async def test_resend_gets_the_rest_of_the_budget_only_if_it_may_leave_a_gap(service, ordered):
    service.proxy.arm(command="update", mode="cut")
    await done(service.db.c.bulk_write([UPSERT, UPSERT], ordered=ordered))
    limit = service.log.commands("update")[-1]["maxTimeMS"]
    assert ONE_SEND < limit <= WHOLE_BUDGET if ordered else limit == ONE_SEND


async def test_copy_that_a_load_balancer_would_hide_is_stopped_before_the_resend(
    api, load_balanced_uri, login, database_name, log
):
    bulk_write = api.client(load_balanced_uri, log, **login)[database_name].c.bulk_write
    assert await limits_of(log, lambda: bulk_write([UPDATE, UPDATE])) == [ONE_SEND]
    assert await limits_of(log, lambda: bulk_write([UPDATE, UPSERT])) == [WHOLE_BUDGET]
