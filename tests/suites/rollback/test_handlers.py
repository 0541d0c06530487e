"""A handler's success or failure counts only if what it has read is durable."""

from contextlib import suppress

import pytest
from pymongo.errors import PyMongoError

from saferetry import Settings
from saferetry.testing import feed_async, make_message
from tests.suites.rollback.site import LAGGING, on_replica_set, through_mongos
from tests.support.driving import done
from tests.support.handlers import HandlerError

pytestmark = pytest.mark.slow  # starts a replica set of three, or restarts a server

OPEN, CANCELLED, SHIPPED = 0, -1, 1


class Shipping:
    """A handler that ships an order unless it is cancelled, which a rollback will undo."""

    def __init__(self, site, ending):
        self.site = site
        self.app = site.app(readConcernLevel="majority")
        self.db = self.app.client[site.name]
        self.ending = ending
        self.declined = 0
        self.failures = []
        site.db.orders.insert_one({"_id": LAGGING, "n": OPEN})
        site.db.audit.insert_one({})

    async def ship(self, message):
        if self.ending == "writes and raises":
            await done(self.db.audit.insert_one({}))
        order = await done(self.db.orders.find_one(LAGGING))
        if order["n"] == CANCELLED:
            self.declined += 1
            if self.ending == "returns":
                return
            raise HandlerError
        await done(self.db.orders.update_one({"_id": LAGGING}, {"$set": {"n": SHIPPED}}))

    async def on_failure(self, failure):
        self.failures.append(failure)

    def decorate(self, decorator, **options):
        async def ship(message):
            await self.ship(message)

        function = self.site.api.function
        return decorator(on_failure=function(self.on_failure), **options)(function(ship))

    async def deliver_across_rollback(self, deliver):
        await self.site.prepare(self.app)
        self.site.servers.lag()
        self.site.db.orders.update_one({"_id": LAGGING}, {"$set": {"n": CANCELLED}})
        with self.site.rollback_when(lambda: self.declined and self.site.is_awaiting_majority()):
            await done(deliver())
        assert self.declined
        assert (self.site.values(), self.failures) == ({LAGGING: SHIPPED}, [])


@pytest.mark.parametrize("ending", ["returns", "raises", "writes and raises"])
async def test_call_does_not_decline_for_what_is_rolled_back(site, ending):
    shipping = Shipping(site, ending)
    ship = shipping.decorate(shipping.app.once, key="message")
    await shipping.deliver_across_rollback(lambda: ship("key"))


@pytest.mark.parametrize("ending", ["returns", "raises"])
async def test_topic_does_not_pass_a_message_for_what_is_rolled_back(site, ending):
    shipping = Shipping(site, ending)
    shipping.decorate(lambda **options: shipping.app.topic("orders", **options))
    await shipping.deliver_across_rollback(lambda: feed_async(shipping.app, "orders", b"1"))


@through_mongos
async def test_nested_call_does_not_fail_for_what_is_rolled_back(site):
    shipping = Shipping(site, "writes and raises")
    ship = shipping.decorate(shipping.app.once, key="message")

    @shipping.app.once(key="key")
    @site.api.function
    async def check_out(key):
        await done(ship(key))

    await shipping.deliver_across_rollback(lambda: check_out("key"))


@through_mongos
@pytest.mark.parametrize("first", ["nothing", "an unrepeatable write", "a rejected write"])
@pytest.mark.usefixtures("patient_aborts")
async def test_handler_that_fails_on_a_healthy_cluster_runs_once(site, first):
    app = site.app()
    orders = app.client[site.name].orders
    site.db.orders.insert_one({"_id": LAGGING})
    runs = []

    @app.once(key="key")
    @site.api.function
    async def decline(key):
        runs.append(key)
        await done(orders.find_one(LAGGING))
        if first == "an unrepeatable write":
            stamp = {"$currentDate": {"n": {"$type": "timestamp"}}}
            await done(orders.find_one_and_update({"_id": LAGGING}, stamp, return_document=True))
        elif first == "a rejected write":
            with suppress(PyMongoError):
                await done(orders.insert_one({"_id": LAGGING}))
        raise HandlerError

    with pytest.raises(HandlerError):
        await done(decline("key"))
    assert runs == ["key"]
    assert site.values() == {LAGGING: None}
    assert not site.log.sends("killSessions")


@through_mongos
async def test_repeated_call_does_not_fail_on_its_own_commit_that_is_rolled_back(site):
    site.db.orders.insert_one({"_id": LAGGING, "n": OPEN})
    app = site.app()
    orders = app.client[site.name].orders
    declined, failures = [], []

    async def on_failure(failure):
        failures.append(failure)

    @app.once(key="key", on_failure=site.api.function(on_failure))
    @site.api.function
    async def ship(key):
        update = orders.update_one({"_id": LAGGING, "n": OPEN}, {"$set": {"n": SHIPPED}})
        if not (await done(update)).matched_count:
            declined.append(key)
            raise HandlerError

    await site.prepare(app)
    site.servers.lag()
    # What the commit of an earlier call, which has timed out, has left on the shard.
    site.db.orders.update_one({"_id": LAGGING}, {"$set": {"n": SHIPPED}})
    with site.rollback_when(lambda: declined and site.is_awaiting_majority()):
        await done(ship("key"))
    assert (site.values(), failures) == ({LAGGING: SHIPPED}, [])


@on_replica_set
async def test_message_whose_commit_outlasts_the_budget_is_done_and_has_not_failed(site):
    app = site.app(settings=Settings(handler_retry_ms=300))
    orders = app.client[site.name].orders
    runs, failures = [], []

    async def on_failure(failure):
        failures.append(failure)

    @app.topic("orders", on_failure=site.api.function(on_failure))
    @site.api.function
    async def store(message):
        runs.append(message)
        if len(runs) == 2:
            site.aside(site.servers.lag)
        await done(orders.insert_one({"_id": message.offset()}))

    def waits_for_the_majority():
        # With the handler's rerun behind it, the next command can only be such a wait.
        commands = site.log.commands("find", "findAndModify", "update")
        return len(runs) > 2 and any(
            each.get("readConcern", {}).get("level") == "linearizable" or "writeConcern" in each
            for each in commands[-1:]
        )

    await feed_async(app, "orders", b"0")
    with site.when(waits_for_the_majority, site.servers.catch_up):
        await feed_async(app, "orders", b"1")
    assert (site.values(), failures) == ({0: None, 1: None}, [])
    assert len(runs) > 2


@on_replica_set
@pytest.mark.parametrize("creator", ["this call", "another process"])
async def test_ttl_index_that_is_rolled_back_is_created_again(site, creator):
    app = site.app(socketTimeoutMS=500)
    records = site.db.saferetry_records
    runs = []

    @app.once(key="key")
    @site.api.function
    async def handle(key):
        runs.append(key)
        await done(app.client[site.name].orders.insert_one({}))

    site.servers.lag()
    if creator == "another process":
        records.create_index("expires", expireAfterSeconds=0)
    # Before MongoDB 7.0, a majority read waits until the collection's indexes have replicated.
    blocked_lookup = {"command.find": records.name, "microsecs_running": {"$gt": 200_000}}
    with site.rollback_when(lambda: runs or site.is_running(blocked_lookup)):
        await done(handle("key"))
    assert records.index_information()["expires_1"]["expireAfterSeconds"] == 0


@on_replica_set
async def test_message_that_touches_no_data_needs_no_majority(site):
    app = site.app()

    @app.once()
    @site.api.function
    async def ignore(message):
        pass

    await site.prepare(app)
    with site.servers.lagging():
        site.log.clear()
        await done(ignore(make_message(b"1")))
    assert site.log.names() == ["find"]
