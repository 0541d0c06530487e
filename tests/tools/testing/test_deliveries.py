"""`deliver_twice` detects repeated side effects; `lose_reply` drops a real server's replies."""

from __future__ import annotations

import uuid
from concurrent.futures import ThreadPoolExecutor
from contextvars import Context, copy_context
from typing import Any

import pytest
from pymongo import InsertOne, UpdateOne
from pymongo.errors import AutoReconnect

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, deliver_twice, lose_reply
from tests.conftest import RawClient
from tests.support.driving import done
from tests.tools.testing.conftest import Shop


async def test_deliver_twice_returns_the_result_of_an_idempotent_handler(
    in_memory: Shop, on_server: Shop
) -> None:
    for shop in (in_memory, on_server):

        @shop.once()
        async def handle(key: str, lines: list[int]) -> str:
            while lines:
                await done(shop.db.c.insert_one({"_id": lines.pop()}))  # noqa: B023 - called in this iteration
            return "paid"

        assert await done(deliver_twice(handle, "k", lines=[1, 2])) == "paid"
        assert sorted(await done(shop.db.c.distinct("_id"))) == [1, 2]
        with pytest.raises(AssertionError, match="done before"):
            await done(deliver_twice(handle, "k", lines=[1, 2]))


async def test_deliver_twice_detects_a_write_by_another_client_in_a_thread(
    on_server: Shop, admin: RawClient
) -> None:
    @on_server.once()
    async def handle(key: str) -> None:
        await done(on_server.db.c.insert_one({}))
        with ThreadPoolExecutor(1) as pool:
            pool.submit(admin[on_server.db.name].audit.insert_one, {}).result()

    with pytest.raises(
        AssertionError, match="handle writes to \\S+\\.audit outside its transaction"
    ):
        await done(deliver_twice(handle, "k"))


async def test_deliver_twice_names_a_parallel_test_as_a_cause(
    on_server: Shop, admin: RawClient
) -> None:
    neighbours_database = admin[f"{on_server.db.name}_gw1"]

    @on_server.once()
    async def handle(key: str) -> None:
        await done(on_server.db.orders.insert_one({}))
        Context().run(neighbours_database.users.insert_one, {})  # as another process would

    try:
        with pytest.raises(AssertionError, match=r"_gw1\.users .* parallel test process a server"):
            await done(deliver_twice(handle, "k"))
    finally:
        admin.drop_database(neighbours_database)


def test_deliver_twice_detects_a_mock_write_from_a_thread_without_the_context() -> None:
    client = MockClient()

    @App("threads", client).once(key="key")
    def handle(key: str) -> None:
        run = copy_context().run if key == "joins" else lambda call, *args: call(*args)
        with ThreadPoolExecutor(1) as pool:
            pool.submit(run, client.test.c.insert_one, {}).result()

    deliver_twice(handle, "joins")
    with pytest.raises(AssertionError, match="done before"):
        deliver_twice(handle, "joins")
    with pytest.raises(AssertionError, match="handle writes to \\S+\\.c outside its transaction"):
        deliver_twice(handle, "does not")


def test_deliver_twice_detects_a_handler_that_keeps_state_between_attempts() -> None:
    client = MockClient()
    seen = set[str]()

    @App("memory", client).once(key="key")
    def handle(key: str, user: str) -> None:
        client.test.c.insert_one({})
        if user not in seen:
            seen.update([user])  # with `add`, the decorator would refuse the handler
            client.test.users.insert_one({"_id": user})

    with pytest.raises(AssertionError, match="handle wrote 2 times, and 1 times when it ran again"):
        deliver_twice(handle, "k", "ann")


def test_deliver_twice_detects_an_unstable_idempotency_key() -> None:
    client = MockClient()
    handle = App("keys", client).once(key=lambda _: uuid.uuid4())(
        lambda _: client.test.c.insert_one({})
    )
    with pytest.raises(AssertionError, match="ran again"):
        deliver_twice(handle, 1)
    with pytest.raises(ConfigurationError, match=r"decorated with @app\.once"):
        deliver_twice(print, 1)


WRITES = [
    (lambda db, _: db.c.insert_one({}), [0, None]),
    (lambda db, _: db.c.update_one({}, {"$inc": {"n": 1}}), [1]),
    (lambda db, _: db.c.find_one_and_update({}, {"$inc": {"n": 1}}), [1]),
    (lambda db, _: db.c.bulk_write([UpdateOne({}, {"$inc": {"n": 1}}), InsertOne({})]), [1, None]),
    (lambda _, handle: handle("k"), [1]),
]


@pytest.mark.parametrize(("write", "expected"), WRITES)
async def test_write_under_lose_reply_is_applied_once(
    on_server: Shop, admin: RawClient, write: Any, expected: list[Any]
) -> None:
    @on_server.once()
    async def handle(key: str) -> None:
        on_server.attempts += 1
        await done(on_server.db.c.find_one({}))
        await done(on_server.db.c.update_one({}, {"$inc": {"n": 1}}))

    direct = admin[on_server.db.name].c
    direct.insert_one({"n": 0})
    with lose_reply(on_server.client):
        await done(write(on_server.db, handle))
    assert [document.get("n") for document in direct.find()] == expected
    # The lost reply is the commit's, so the handler does not run again.
    assert on_server.attempts <= 1


async def test_lose_reply_drops_replies_and_fails_if_there_was_no_write(
    on_server: Shop, mongod: Any
) -> None:
    plain = on_server.api.plain_client(mongod.uri)
    with pytest.raises(AutoReconnect), lose_reply(plain):
        await done(plain[on_server.db.name].c.insert_one({}))
    assert await done(on_server.db.c.count_documents({})) == 1
    with pytest.raises(AssertionError, match="no reply was lost"), lose_reply(on_server.client):
        await done(on_server.db.c.find_one({}))
