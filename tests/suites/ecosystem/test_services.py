"""Handlers called by frameworks take effect once despite duplicates and lost commit replies."""

from __future__ import annotations

import asyncio
import datetime as dt
from collections.abc import Iterator
from typing import Any

import celery
import pytest
from apscheduler.events import EVENT_JOB_ERROR, EVENT_JOB_EXECUTED
from apscheduler.jobstores.mongodb import MongoDBJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from celery.contrib.testing.worker import start_worker
from faststream.confluent import KafkaBroker, KafkaMessage

from saferetry import App, AsyncMongoClient, MongoClient
from tests.suites.ecosystem.conftest import Shop
from tests.support import PATIENCE, eventually, random_name
from tests.support.broker import Broker

ONE_ORDER = [["book"]]


@pytest.fixture
def billing(shop: Shop) -> Iterator[App]:
    """An app whose client connects through the shop's proxy."""
    with MongoClient[Any](shop.uri) as client:
        yield App(random_name("billing"), client)


def test_celery_task_delivered_twice_takes_effect_once(shop: Shop, billing: App) -> None:
    queue = celery.Celery(
        "shop", broker="memory://", backend="cache+memory://", set_as_current=False
    )

    @queue.task(name="place")
    @billing.once(key="order_id")
    def place(order_id: int, item: str) -> int:
        billing.client.get_default_database().orders.insert_one({"item": item})
        return order_id

    shop.lose_replies()
    with start_worker(queue, perform_ping_check=False):
        assert [place.delay(7, "book").get(timeout=PATIENCE) for _ in range(2)] == [7, 7]
    assert shop.replies_were_lost()
    assert shop.orders("item") == ONE_ORDER


nightly = App(random_name("nightly"))


@nightly.once(key="day")
def close_day(day: str) -> None:
    """Insert an order. Defined at module level so that APScheduler can import it by name."""
    nightly.client.get_default_database().orders.insert_one({"item": "book"})


def test_apscheduler_job_fired_twice_takes_effect_once(shop: Shop, billing: App) -> None:
    nightly.client = billing.client
    scheduler = BackgroundScheduler(timezone=dt.UTC)
    scheduler.add_jobstore(MongoDBJobStore(shop.db.name, "jobs", billing.client))
    fired: list[Any] = []
    scheduler.add_listener(fired.append, EVENT_JOB_EXECUTED | EVENT_JOB_ERROR)
    scheduler.start()
    shop.lose_replies("insert")
    scheduler.add_job(close_day, "interval", ["Monday"], id="close", days=1, next_run_time=None)
    assert shop.replies_were_lost()
    shop.lose_replies()
    for count in (1, 2):
        scheduler.modify_job("close", next_run_time=dt.datetime.now(dt.UTC))
        eventually(lambda count=count: len(fired) == count)
    scheduler.shutdown()
    assert [event.exception for event in fired] == [None, None]
    assert shop.replies_were_lost()
    assert shop.orders("item") == ONE_ORDER


@pytest.mark.kafka
async def test_faststream_message_read_by_two_consumers_takes_effect_once(shop: Shop) -> None:
    handled = []
    async with AsyncMongoClient[Any](shop.uri) as client:
        billing = App(random_name("billing"), client)

        @billing.once()
        async def place(message: Any) -> None:
            await client.get_default_database().orders.insert_one(
                {"item": message.value().decode()}
            )

        async def on_order(_body: Any, message: KafkaMessage) -> None:
            await place(message.raw_message)
            handled.append(message)

        with Broker(dedicated=True) as kafka:
            kafka.create_topic("orders")
            kafka.produce("orders", b"book")
            shop.lose_replies()
            fast_join: Any = {"session.timeout.ms": 2_000, "heartbeat.interval.ms": 500}
            stream = KafkaBroker(kafka.address, config=fast_join, logger=None)
            for group in ("a", "b"):
                stream.subscriber("orders", group_id=group, auto_offset_reset="earliest")(on_order)
            async with asyncio.timeout(PATIENCE), stream:
                await stream.start()
                while len(handled) < 2:
                    await asyncio.sleep(0.01)
    assert shop.replies_were_lost()
    assert shop.orders("item") == ONE_ORDER
