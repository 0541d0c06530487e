"""A client's type decoders apply to a stored result, and to nothing else in its record."""

import datetime as dt
from dataclasses import dataclass
from decimal import Decimal

import pytest
from bson import ObjectId
from bson.codec_options import TypeRegistry

from saferetry import App
from saferetry.errors import KeyReusedError
from saferetry.testing import MockClient, make_message
from tests.support.decoders import DISTORTING_REGISTRY, decoder
from tests.support.driving import done

# It keeps nothing of a hash, so that a comparison of decoded values would accept any call.
ERASING_REGISTRY = TypeRegistry([decoder(str, lambda _: ""), decoder(bytes, lambda _: b"")])
MOMENT = dt.datetime(2026, 1, 2, 3, 4, 5, 678_901, dt.UTC)


@dataclass
class Order:
    cents: int


# For each hash of the details: an argument that has it, and one that differs only in that hash.
DETAILS = {
    "values": ({"a", "b"}, {"a", "c"}),
    "microseconds": (MOMENT, MOMENT.replace(microsecond=678_902)),
    "ids": ({"_id": ObjectId("a" * 24)}, {"_id": ObjectId("b" * 24)}),
    "normal": ([Order(5), Decimal("1.50")], [Order(6), Decimal("1.50")]),
}


@pytest.fixture(params=[DISTORTING_REGISTRY, ERASING_REGISTRY], ids=["distorting", "erasing"])
def decoding(request, service):
    service.client_options["type_registry"] = request.param
    service.connect()
    return service


async def test_a_repeat_is_skipped_and_other_work_is_refused(decoding):
    @decoding.once()
    async def handle(key, item):
        await decoding.insert(key)

    for key, (item, other) in DETAILS.items():
        for _ in range(2):
            await done(handle(key, item))
        with pytest.raises(KeyReusedError):
            await done(handle(key, other))
    assert decoding.runs == len(DETAILS)


async def test_a_redelivered_batch_is_cut_to_its_new_messages(decoding):
    @decoding.once(None)
    async def handle(messages, order):
        for message in messages:
            await decoding.insert(message.offset())

    messages = [make_message("paid", topic="orders", offset=each) for each in range(3)]
    await done(handle(messages[:2], Order(5)))
    await done(handle(messages, Order(5)))
    with pytest.raises(KeyReusedError):
        await done(handle([make_message("other", topic="orders", offset=0)], Order(5)))
    assert decoding.stored() == [0, 1, 2]


async def test_a_producers_duplicate_is_skipped(decoding):
    @decoding.once()
    async def handle(key, message):
        await decoding.insert(key)

    for offset in (0, 0, 1):
        await done(handle(7, make_message("paid", offset=offset, timestamp=offset + 1)))
    assert decoding.runs == 1


async def test_a_method_finds_its_own_database_in_the_record(decoding, caplog):
    class Shop:
        def __init__(self):
            self.orders = decoding.db.orders

        @decoding.once()
        async def sell(self, key):
            await done(self.orders.insert_one({}))

    shop = Shop()
    for _ in range(2):
        await done(shop.sell(7))
    assert decoding.runs == 1
    assert "was skipped because" not in caplog.text


def test_the_mock_client_decodes_only_the_result():
    app = App("shop", MockClient(type_registry=DISTORTING_REGISTRY), database="shop")
    runs = []

    @app.once(key="key")
    def handle(key, order):
        runs.append(key)
        return {"state": "paid"}

    assert [handle(7, Order(5)) for _ in range(2)] == [{"state": "PAID"}] * 2
    assert runs == [7]
