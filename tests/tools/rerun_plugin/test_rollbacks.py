"""Which rolled-back writes the summary lists, and under which handler."""

from contextlib import suppress
from functools import partial

import mongoengine
import pytest
from pymongo.errors import BulkWriteError, DuplicateKeyError

from saferetry import App, MongoClient
from saferetry._tools.rerun_plugin.report import summary
from saferetry.testing import feed_async
from tests.tools.rerun_plugin.running import done, line_of, places_in

line = partial(line_of, __file__)


def writes_in(findings):
    return [each for each in places_in(summary(findings)) if ": write to " in each]


@pytest.mark.parametrize("keeps_cause", [True, False])
async def test_a_rejected_write_is_not_listed(shop, found, keeps_cause):
    await done(shop.db.users.insert_one({"_id": "ada"}))

    @shop.once()
    async def sign_up(key):
        await done(shop.db.visits.insert_one({}))  # visit
        try:
            await done(shop.db.users.insert_one({"_id": key}))
        except DuplicateKeyError as exc:
            await done(shop.db.refusals.insert_one({}))  # refusal
            raise LookupError from (exc if keeps_cause else None)

    with pytest.raises(LookupError):
        await done(sign_up("ada"))
    assert writes_in(found()) == [
        f"{line('visit')}: write to visits",
        f"{line('refusal')}: write to refusals",
    ]


@pytest.mark.parametrize("is_bulk", [True, False])
@pytest.mark.parametrize(("names", "listed"), [(["ada"], 0), (["bob", "ada"], 1)], ids=str)
async def test_a_line_is_listed_if_one_of_its_writes_was_accepted(
    shop, found, is_bulk, names, listed
):
    await done(shop.db.users.insert_one({"_id": "ada"}))

    @shop.once()
    async def sign_up(key):
        if is_bulk:
            await done(shop.db.users.insert_many([{"_id": name} for name in names]))
        else:
            for name in names:
                await done(shop.db.users.insert_one({"_id": name}))

    with pytest.raises((BulkWriteError, DuplicateKeyError)):
        await done(sign_up(7))
    assert len(writes_in(found())) == listed


async def test_the_rejection_of_an_earlier_call_hides_no_write(shop, found):
    await done(shop.db.users.insert_one({"_id": "ada"}))

    @shop.once()
    async def sign_up(key):
        await done(shop.db.users.insert_one({"_id": key}))  # user
        raise LookupError

    try:
        await done(sign_up("ada"))
    except DuplicateKeyError:
        with pytest.raises(LookupError):
            await done(sign_up("bob"))
    assert writes_in(found()) == [f"{line('user')}: write to users"]


def test_a_rejection_that_an_odm_has_translated_is_not_listed(
    found, mongod, database_name, request
):
    alias = database_name
    client = mongoengine.connect(
        database_name,
        alias,
        host=mongod.uri,
        mongo_client_class=MongoClient,
        uuidRepresentation="standard",
    )
    request.addfinalizer(partial(mongoengine.disconnect, alias))

    class Nickname(mongoengine.Document):
        meta = {"db_alias": alias}  # noqa: RUF012 - as mongoengine wants it
        name = mongoengine.StringField(unique=True)

    @App("nicknames", client, database=database_name).once(key="name")
    def reserve(name):
        Nickname(name=name).save()

    Nickname(name="ada").save()
    with pytest.raises(mongoengine.NotUniqueError):
        reserve("ada")
    assert found().rollbacks == []


@pytest.mark.parametrize("is_caught", [True, False])
async def test_a_nested_handler_that_raises_is_named_once(shop, found, is_caught):
    @shop.once(name="reward")
    async def reward(key):
        await done(shop.db.points.insert_one({}))  # points
        raise LookupError  # no account

    @shop.once(name="place")
    async def place(key):
        await done(shop.db.orders.insert_one({}))  # order
        with suppress(LookupError if is_caught else ()):
            await done(reward(key))

    with suppress(LookupError):
        await done(place(7))
    assert places_in(summary(found())) == [
        f"{line('no account')}: LookupError in reward (from place)",
        f"{line('points')}: write to points",
        *([] if is_caught else [f"{line('order')}: write to orders"]),
    ]


@pytest.mark.parametrize("is_nested", [False, True], ids=["direct", "nested"])
async def test_a_topics_handler_is_not_told_to_raise_after_the_call(shop, found, is_nested):
    async def decline(key):
        await done(shop.db.payments.insert_one({"state": "declined"}))  # declined
        raise LookupError

    pay = shop.once()(decline)

    @shop.app.topic("payments", dead_letters="payments.dead")
    @shop.api.function
    async def on_payment(message):
        await (done(pay(7)) if is_nested else decline(7))

    assert len(await feed_async(shop.app, "payments", b"7")) == 1
    findings = found()
    assert writes_in(findings) == [f"{line('declined')}: write to payments"]
    advice = " ".join(summary(findings).split())
    assert "return instead of raising" in advice
    assert "after the call" not in advice

    with pytest.raises(LookupError):
        await done(pay(8))
    advice = " ".join(summary(found()).split())
    assert "raise after the call" in advice
    assert "dead letter" not in advice


async def test_a_batch_handler_is_not_told_to_return_from_its_loop(shop, found):
    @shop.app.topic("payments", batch=True, dead_letters="payments.dead")
    @shop.api.function
    async def on_payments(messages):
        for message in messages:
            await done(shop.db.payments.insert_one({"order": message.value()}))
            if message.value() == b"declined":
                raise LookupError  # a `return` here would lose the next payment

    assert len(await feed_async(shop.app, "payments", b"declined", b"paid")) == 1
    assert "in a loop over a batch, use `continue`" in " ".join(summary(found()).split())
