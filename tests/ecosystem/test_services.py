"""Whatever calls a handler, and however often: its effects are there once, although the replies to its commits are lost."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from typing import Annotated, Any

import celery
import fastapi
import flask
import httpx
import pytest
from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED
from apscheduler.jobstores.mongodb import MongoDBJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from celery.contrib.testing.worker import start_worker
from faststream.confluent import KafkaBroker, KafkaMessage

from saferetry import App, AsyncMongoClient, MongoClient
from tests.ecosystem.conftest import Shop
from tests.support import eventually, random_name
from tests.support.broker import Broker

ONCE = [["book"]]


@pytest.fixture
def billing(shop: Shop) -> Iterator[App]:
    """A service, whose next commit loses its reply."""
    with MongoClient[Any](shop.uri) as client:
        yield App(random_name("billing"), client)


def test_flask_answers_a_repeated_request_as_it_did_the_first(shop: Shop, billing: App) -> None:
    web = flask.Flask("shop")

    @billing.once(key="request")
    def place(request: str, item: str) -> str:
        return str(
            billing.client.get_default_database().orders.insert_one({"item": item}).inserted_id
        )

    @web.post("/orders")
    def orders() -> dict[str, str]:
        return {
            "order": place(
                f"alice/{flask.request.headers['Idempotency-Key']}",
                flask.request.get_json()["item"],
            )
        }

    shop.lose()
    browser = web.test_client()
    answers = [
        browser.post("/orders", json={"item": "book"}, headers={"Idempotency-Key": "k1"}).json
        for _ in range(2)
    ]
    assert answers[0] == answers[1] == {"order": str(shop.db.orders.find_one({})["_id"])}  # type: ignore[index]
    assert shop.all_lost()
    assert shop.orders("item") == ONCE


async def test_fastapi_does_so_with_a_client_of_its_lifespan(shop: Shop) -> None:
    billing = App(random_name("billing"))

    @asynccontextmanager
    async def lifespan(_web: fastapi.FastAPI) -> AsyncIterator[None]:
        async with AsyncMongoClient[Any](shop.uri) as billing.client:
            yield

    web = fastapi.FastAPI(lifespan=lifespan)

    @billing.once(key="request")
    async def place(request: str, item: str) -> str:
        return str(
            (
                await billing.client.get_default_database().orders.insert_one({"item": item})
            ).inserted_id
        )

    @web.post("/orders/{item}")
    async def orders(item: str, idempotency_key: Annotated[str, fastapi.Header()]) -> str:
        return await place(f"alice/{idempotency_key}", item)

    shop.lose()
    browser = httpx.AsyncClient(
        transport=httpx.ASGITransport(web),
        base_url="http://shop",
        headers={"Idempotency-Key": "k1"},
    )
    async with web.router.lifespan_context(web), browser:
        answers = [(await browser.post("/orders/book")).json() for _ in range(2)]
    assert answers[0] == answers[1] == str(shop.db.orders.find_one({})["_id"])  # type: ignore[index]
    assert shop.all_lost()
    assert shop.orders("item") == ONCE


def test_celery_may_deliver_a_task_twice(shop: Shop, billing: App) -> None:
    queue = celery.Celery(
        "shop", broker="memory://", backend="cache+memory://", set_as_current=False
    )

    @queue.task(name="place")  # type: ignore[untyped-decorator]  # Celery has no types
    @billing.once(key="order_id")
    def place(order_id: int, item: str) -> int:
        billing.client.get_default_database().orders.insert_one({"item": item})
        return order_id

    shop.lose()
    with start_worker(queue, perform_ping_check=False):
        assert [place.delay(7, "book").get(timeout=20) for _ in range(2)] == [7, 7]
    assert shop.all_lost()
    assert shop.orders("item") == ONCE


nightly = App(random_name("nightly"))


@nightly.once(key="day")
def close_day(day: str) -> None:
    """Stand where a scheduler finds it again by its name."""
    nightly.client.get_default_database().orders.insert_one({"item": "book"})


def test_apscheduler_may_fire_a_job_twice(shop: Shop, billing: App) -> None:
    nightly.client = billing.client
    scheduler = BackgroundScheduler(timezone=dt.UTC)
    scheduler.add_jobstore(MongoDBJobStore(shop.db.name, "jobs", billing.client))
    fired: list[Any] = []
    scheduler.add_listener(fired.append, EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
    scheduler.start()
    shop.lose("insert")
    scheduler.add_job(close_day, "interval", ["Monday"], id="close", days=1, next_run_time=None)
    assert shop.all_lost()
    shop.lose()
    for count in (1, 2):
        scheduler.modify_job("close", next_run_time=dt.datetime.now(dt.UTC))
        eventually(lambda count=count: len(fired) == count)  # type: ignore[misc]
    scheduler.shutdown()
    assert [event.exception for event in fired] == [None, None]
    assert shop.all_lost()
    assert shop.orders("item") == ONCE


async def test_two_consumers_of_faststream_may_read_the_same_message(shop: Shop) -> None:
    done = []
    async with AsyncMongoClient[Any](shop.uri) as client:
        billing = App(random_name("billing"), client)

        @billing.once()
        async def place(message: Any) -> None:
            await client.get_default_database().orders.insert_one(
                {"item": message.value().decode()}
            )

        async def on_order(_body: Any, message: KafkaMessage) -> None:
            await place(message.raw_message)
            done.append(message)

        with Broker() as kafka:
            kafka.create_topic("orders")
            kafka.produce("orders", b"book")
            shop.lose()
            joins_soon: Any = {"session.timeout.ms": 2_000, "heartbeat.interval.ms": 500}
            stream = KafkaBroker(kafka.address, config=joins_soon, logger=None)
            for group in ("a", "b"):
                stream.subscriber("orders", group_id=group, auto_offset_reset="earliest")(on_order)
            async with asyncio.timeout(20), stream:
                await stream.start()
                while len(done) < 2:
                    await asyncio.sleep(0.01)
    assert shop.all_lost()
    assert shop.orders("item") == ONCE
