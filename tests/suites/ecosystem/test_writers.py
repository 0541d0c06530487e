"""ODMs and GridFS on a saferetry client neither duplicate nor lose writes."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from typing import Any

import beanie
import gridfs
import mongoengine
import pytest

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry.errors import AutoReconnect, RetryRefusedError
from tests.suites.ecosystem.conftest import Shop
from tests.support import random_name
from tests.support.driving import done

FILE = bytes(range(256)) * 1_200  # two chunks
# A client, a function that writes, and a check that the writes were applied exactly once.
Scenario = tuple[Any, Callable[[], Any], Callable[[], Any]]


class Order(mongoengine.Document):
    item = mongoengine.StringField(unique=True)
    left = mongoengine.IntField(default=10)
    meta = {"collection": "orders"}  # noqa: RUF012 - mongoengine's convention


@asynccontextmanager
async def with_mongoengine(shop: Shop) -> AsyncIterator[Scenario]:
    client = mongoengine.connect(
        host=shop.uri, mongo_client_class=MongoClient, uuidRepresentation="standard"
    )
    # Create the indexes now, because a handler's transaction cannot.
    Order.ensure_indexes()

    def work() -> None:
        order = Order(item="book").save()
        order.left = 9
        order.save()
        Order.objects(item="book").update_one(inc__left=-1)

    yield client, work, lambda: shop.orders("item", "left") == [["book", 8]]
    mongoengine.disconnect()


class Parcel(beanie.Document):
    item: str
    left: int = 10

    class Settings:
        name = "orders"


@asynccontextmanager
async def with_beanie(shop: Shop) -> AsyncIterator[Scenario]:
    async with AsyncMongoClient[Any](shop.uri) as client:
        await beanie.init_beanie(database=client.get_default_database(), document_models=[Parcel])

        async def work() -> None:
            parcel = await Parcel(item="book").insert()
            parcel.left = 9
            await parcel.save()
            await parcel.inc({Parcel.left: -1})
            await Parcel.insert_many([Parcel(item="cup"), Parcel(item="pen")])
            await Parcel.find_one(Parcel.item == "pen").delete()

        yield client, work, lambda: shop.orders("item", "left") == [["book", 8], ["cup", 10]]


@asynccontextmanager
async def with_gridfs(shop: Shop) -> AsyncIterator[Scenario]:
    with MongoClient[Any](shop.uri) as client:
        files = gridfs.GridFSBucket(client.get_default_database())
        # The first upload creates the indexes, which a handler's transaction cannot do.
        files.upload_from_stream("first", b"x")

        def work() -> None:
            files.rename(files.upload_from_stream("report", FILE), "renamed")

        def applied_once() -> bool:
            return (
                files.open_download_stream_by_name("renamed").read() == FILE
                and shop.db.fs.chunks.count_documents({}) == 3
            )

        yield client, work, applied_once


@asynccontextmanager
async def with_async_gridfs(shop: Shop) -> AsyncIterator[Scenario]:
    async with AsyncMongoClient[Any](shop.uri) as client:
        files = gridfs.AsyncGridFS(client.get_default_database())
        await files.put(b"x")

        async def work() -> None:
            await files.put(FILE, filename="report")

        yield (
            client,
            work,
            lambda: (
                [shop.db.fs[name].count_documents({}) for name in ("files", "chunks")] == [2, 3]
            ),
        )


LIBRARIES = {
    with_mongoengine: ("insert", "update"),
    with_beanie: ("insert", "findAndModify", "delete"),
    with_gridfs: ("insert", "update"),
    with_async_gridfs: ("insert",),
}


@pytest.mark.parametrize(
    ("library", "command"),
    [(library, name) for library, names in LIBRARIES.items() for name in names],
)
async def test_write_with_lost_replies_is_applied_once(
    shop: Shop, library: Any, command: str
) -> None:
    async with library(shop) as (_, work, applied_once):
        shop.lose_replies(command)
        await done(work())
        assert shop.replies_were_lost()
        assert applied_once()


@pytest.mark.parametrize("library", LIBRARIES)
async def test_redelivered_call_with_lost_commit_replies_takes_effect_once(
    shop: Shop, library: Any
) -> None:
    async with library(shop) as (client, work, applied_once):
        if isinstance(client, AsyncMongoClient):

            async def handle(order_id: int) -> None:
                await work()
        else:

            def handle(order_id: int) -> None:
                work()

        handler = App(random_name("app"), client).once(key="order_id")(handle)
        shop.lose_replies()
        for _ in range(2):
            await done(handler(7))
        assert shop.replies_were_lost()
        assert applied_once()


async def test_handler_can_suppress_mongoengine_not_unique_error(shop: Shop) -> None:
    async with with_mongoengine(shop) as (client, _, _):

        @App(random_name("app"), client).once(key="order_id")
        def handle(order_id: int) -> None:
            for item in ("book", "cup", "book", "pen"):
                with contextlib.suppress(mongoengine.NotUniqueError):
                    Order(item=item).save()

        handle(7)
    assert shop.orders("item") == [["book"], ["cup"], ["pen"]]


def test_refuse_repeats_covers_mongoengines_delete(shop, monkeypatch):
    monkeypatch.setenv("SAFERETRY_REFUSE_REPEATS", "true")
    mongoengine.connect(
        host=shop.uri, mongo_client_class=MongoClient, uuidRepresentation="standard"
    )
    try:
        order = Order(item="book").save()
        shop.lose_replies("delete")
        with pytest.raises((AutoReconnect, mongoengine.OperationError)):
            order.delete()
        with pytest.raises(RetryRefusedError):
            order.delete()
    finally:
        mongoengine.disconnect()
