"""`drain`, and the arguments of after-commit calls, in memory and on a server."""

import json
import threading
import uuid
from decimal import Decimal

import pytest
from pydantic import BaseModel
from pymongo.results import InsertOneResult

from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import deliver_twice, drain, feed_async
from tests.support.driving import done
from tests.worker.outbox.running import committing


class Order(BaseModel):
    total: Decimal


@pytest.fixture(params=["in_memory", pytest.param("on_server", marks=pytest.mark.server)])
def shop(request, api):
    return request.getfixturevalue(request.param)


async def test_drain_follows_calls_into_further_handlers(shop):
    @shop.app.after_commit
    @shop.once()
    async def confirm(key):
        shop.app.publish("confirmed", None)

    @shop.once()
    async def place(key):
        shop.app.publish("placed", "book", key=key, headers={"v": "1"})
        shop.app.publish("placed", "pen")
        await done(confirm(key))

    await done(place("a"))
    backlog = await done(shop.app.backlog())
    assert 0 <= backlog.pop("oldest") < 3_600
    assert backlog == {"messages": 2, "calls": 1, "parked": 0, "scheduled": 0}
    assert await done(shop.app.retry_parked()) == 0
    messages = await done(drain(shop.app))
    assert [(each.topic, each.key, each.value, each.headers) for each in messages] == [
        ("placed", b"a", b"book", [("v", b"1")]),
        ("placed", None, b"pen", []),
        ("confirmed", None, None, []),
    ]
    assert await done(drain(shop.app)) == []


async def test_arguments_are_copied_at_the_call_and_keep_their_types(shop):
    received = []

    @shop.app.after_commit
    def send(order: Order, plain, *fees: Decimal, tags: set[str], **others: Order):
        received.append((order, plain, fees, tags, others))

    @shop.once()
    async def place(key):
        order = Order(total="1.50")
        plain = [1]
        send(order, plain, Decimal(1), Decimal(2), tags={"a"}, gift=order)
        order.total += plain.pop()

    await done(place("a"))
    await done(drain(shop.app))
    order = Order(total="1.50")
    assert received == [(order, [1], (1, 2), {"a"}, {"gift": order})]


async def test_a_uuid_is_an_argument_like_any_other(shop):
    received = []
    order = uuid.uuid4()

    @shop.app.after_commit
    def send(order):
        received.append(order)

    await committing(shop)(send, order)
    await done(drain(shop.app))
    assert received == [order]


async def test_bad_arguments_are_refused_at_the_call(in_memory):
    send = in_memory.app.after_commit(name="send")(lambda order, idempotency_key: None)
    commit = committing(in_memory)
    for error, arguments in [
        (TypeError, {}),
        (TypeError, {"order": 1, "idempotency_key": "mine"}),
        (ConfigurationError, {"order": object()}),
        (ConfigurationError, {"order": InsertOneResult(object(), acknowledged=True)}),
        (ValueError, {"order": bytes(2**24)}),
        (ValueError, {"order": json.loads("[" * 178 + "]" * 178)}),
    ]:
        with pytest.raises(error, match="send"):
            await commit(send, **arguments)


async def test_a_plain_function_does_not_block_the_event_loop(shop):
    threads = []
    await committing(shop)(shop.app.after_commit(lambda: threads.append(threading.get_ident())))
    await done(drain(shop.app))
    assert (threads == [threading.get_ident()]) is not shop.api.is_async


async def test_a_call_whose_body_has_not_run_stays_pending(in_memory):
    await committing(in_memory)(in_memory.app.after_commit(lambda: (each for each in "a")))
    for _ in range(2):
        with pytest.raises(ConfigurationError, match="has not run"):
            await done(drain(in_memory.app))


async def test_a_call_in_memory_cannot_reach_a_real_server(in_memory, on_server):
    @in_memory.app.after_commit
    @in_memory.api.function
    async def send():
        await done(on_server.db.c.insert_one({}))

    await committing(in_memory)(send)
    with pytest.raises(TransactionUsageError, match="real one"):
        await done(drain(in_memory.app))


async def test_deliver_twice_notices_a_message_that_a_rerun_omits(in_memory):
    unsent = ["a"]

    @in_memory.once()
    async def handle(key):
        if unsent:
            in_memory.app.publish("events", unsent.pop())
        return True

    with pytest.raises(AssertionError, match="must not remember"):
        await done(deliver_twice(handle, "a"))


async def test_publishing_without_a_transaction_is_no_dead_letter(shop):
    @shop.app.topic("orders", transaction=False, dead_letters="dead")
    @shop.api.function
    async def handle(message):
        shop.app.publish("events", None)

    with pytest.raises(TransactionUsageError, match="needs a handler's transaction"):
        await feed_async(shop.app, "orders", b"1")
