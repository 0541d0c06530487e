"""The test tools cope with the ways in which services are commonly written."""

import functools
from contextlib import suppress
from typing import Annotated

import pytest
import tenacity
import wrapt
from beanie import Document, Indexed, init_beanie
from pymongo import InsertOne, ReplaceOne, UpdateOne
from pymongo.errors import DuplicateKeyError

from saferetry import App
from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import AsyncMockClient, MockClient, deliver_twice
from tests.support import random_name
from tests.support.driving import done


@pytest.mark.parametrize("kind", ["client", "plain_client"])
@pytest.mark.parametrize("is_caught", [False, True])
async def test_real_client_is_refused_in_a_handler_of_a_mock_client(
    in_memory, mongod, database_name, kind, is_caught
):
    real = getattr(in_memory.api, kind)(mongod.uri)[database_name].refunds

    async def ignore(failure): ...

    @in_memory.once(on_failure=in_memory.api.function(ignore))
    async def refund(key):
        with suppress(Exception if is_caught else ()):
            await done(real.insert_one({}))
        return "refunded"

    with pytest.raises(TransactionUsageError, match="patch the variable"):
        await done(deliver_twice(refund, "k"))
    assert await done(real.count_documents({})) == 0


def create_refund(app, client, collection="refunds"):
    refunds = client.test[collection]

    def store(order):
        refunds.insert_one({"order": order})

    @app.once(key="order")
    def refund(order):
        store(order)
        return refunds.count_documents({})

    return refund


@pytest.mark.parametrize("is_set_later", [False, True])
def test_app_factory_can_be_called_with_several_mock_clients(is_set_later):
    name = random_name("app")
    handlers = []
    for client in (MockClient(), MockClient()):
        app = App(name, None if is_set_later else client)
        handlers.append(create_refund(app, client))
        app.client = client
        assert all(refund("k") == 1 for refund in handlers)


def test_name_clash_on_one_mock_client_is_refused():
    client = MockClient()
    create_refund(App("billing", client), client)("k")
    with pytest.raises(ConfigurationError, match="different work"):
        create_refund(App("billing", client), client, "other")


def opaque(function):
    return lambda key: function(key=key)


@pytest.mark.parametrize(
    "decorate",
    [
        opaque,
        lambda function: functools.wraps(function)(opaque(function)),
        functools.partial,
        wrapt.decorator(lambda function, _, args, kwargs: function(*args, **kwargs)),
        tenacity.retry(stop=tenacity.stop_after_attempt(3)),
    ],
    ids=["opaque", "wraps", "partial", "wrapt", "tenacity"],
)
async def test_deliver_twice_works_under_another_decorator(in_memory, decorate):
    @decorate
    @in_memory.once()
    async def handle(key):
        in_memory.attempts += 1
        await done(in_memory.db.c.insert_one({}))
        return "paid"

    assert await done(deliver_twice(handle, "k")) == "paid"
    assert in_memory.attempts == 2
    assert await done(in_memory.db.c.count_documents({})) == 1


def test_deliver_twice_detects_a_write_by_an_outer_decorator():
    client = MockClient()
    refund = create_refund(App("billing", client), client)

    def charge_and_refund(order):
        client.test.fees.insert_one({})
        return refund(order)

    with pytest.raises(AssertionError, match="test.fees outside its transaction"):
        deliver_twice(charge_and_refund, "k")


async def test_beanie_runs_on_the_mock_client():
    class Product(Document):
        name: Annotated[str, Indexed(unique=True)]
        stock: int = 0

    client = AsyncMockClient()
    for _ in range(2):  # the second time, the index exists
        await init_beanie(client.test, document_models=[Product])

    @App("catalogue", client).once(key="name")
    async def add(name):
        product = await Product(name=name).insert()
        await product.inc({Product.stock: 2})
        product.stock += 1
        await product.save()

    await deliver_twice(add, "book")
    assert [each.stock for each in await Product.find_all().sort("name").to_list()] == [3]
    assert await Product.find(Product.name == "book").sum(Product.stock) == 3
    with pytest.raises(DuplicateKeyError):
        await Product(name="book").insert()
    await Product.delete_all()
    assert await Product.count() == 0


RESET = {"$set": {"n": 0}}
LARGEST = {"n": -1}


@pytest.mark.parametrize(
    ("write", "expected"),
    [
        (lambda c: c.update_one({}, RESET, sort=LARGEST), [1, 0, 2]),
        (lambda c: c.update_one(filter={"n": {"$lt": 3}}, update=RESET, sort=LARGEST), [1, 3, 0]),
        (lambda c: c.update_one({"n": 9}, RESET, sort=LARGEST, upsert=True), [1, 3, 2, 0]),
        (lambda c: c.replace_one({}, {"n": 0}, sort=LARGEST), [1, 0, 2]),
        (lambda c: c.bulk_write([ReplaceOne({}, {"n": 0}, sort=LARGEST)]), [1, 0, 2]),
        (
            lambda c: c.bulk_write([InsertOne({"n": 4}), UpdateOne({}, RESET, sort=LARGEST)]),
            [1, 3, 2, 0],
        ),
    ],
)
async def test_sort_selects_the_document_to_update(in_memory, write, expected):
    await done(in_memory.db.c.insert_many([{"n": 1}, {"n": 3}, {"n": 2}]))
    await done(write(in_memory.db.c))
    assert [each["n"] for each in await done(in_memory.db.c.find().to_list())] == expected
