"""Each recipe of docs/frameworks.md takes effect once despite lost replies and a repeat."""

from __future__ import annotations

import asyncio
import importlib
import os
import runpy
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest import mock

import celery
import httpx
import kombu
import mongoengine
import odmantic
import pymongo
import pytest
from celery.contrib.testing.worker import start_worker
from werkzeug.exceptions import NotFound

from saferetry import App
from saferetry.errors import ConfigurationError, TransactionUsageError
from saferetry.testing import drain
from tests.suites.ecosystem.conftest import Shop
from tests.support import eventually, failpoint, faults, random_name
from tests.support.broker import Broker
from tests.support.driving import done
from tests.support.manual import BLOCK, ROOT
from tests.support.shop import FAST_JOIN_SETTINGS

pytestmark = pytest.mark.slow  # starts many processes

DOCUMENTED_URI = "mongodb://localhost:27017/shop?replicaSet=rs0&socketTimeoutMS=10000"
RECIPES = {
    title: text
    for _, title, text in BLOCK.findall((ROOT / "docs/frameworks.md").read_text())
    if not title.startswith("faststream")  # `tests/worker/consumer` runs those with the other loops
}


def uri_for_celery(shop: Shop) -> str:
    """Leave out the durations, which Celery misreads."""
    return f"{shop.uri.partition('?')[0]}?directConnection=true"


@pytest.fixture(autouse=True)
def recipes(shop: Shop, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Make the recipes importable, and lose the replies to their first commit."""
    for title, text in RECIPES.items():
        source = text.replace(DOCUMENTED_URI, shop.uri)
        source = source.replace(DOCUMENTED_URI.partition("&")[0], uri_for_celery(shop))
        source = source.replace('App("shop"', f'App("{random_name("shop")}"')
        assert "localhost:27017" not in source
        (tmp_path / title).write_text(source)
    monkeypatch.syspath_prepend(tmp_path)
    shop.lose_replies()
    yield
    for title in RECIPES:
        sys.modules.pop(Path(title).stem, None)


def assert_one_order(shop: Shop, first_id: object, second_id: object) -> None:
    (order,) = shop.db.orders.find()
    assert str(first_id) == str(second_id) == str(order["_id"])
    assert shop.replies_were_lost()


async def check_endpoint(shop: Shop, browser: Any) -> None:
    async def post(item: str, key: str = "k") -> httpx.Response:
        url = "http://shop/customers/alice/orders"
        return await done(browser.post(url, json={"item": item}, headers={"Idempotency-Key": key}))

    first = await post("book")
    second = await post("book")
    assert (await post("pen")).status_code == 422
    assert (await post("book", key="")).is_client_error
    without_key = browser.post("http://shop/customers/alice/orders", json={"item": "book"})
    assert (await done(without_key)).is_client_error
    assert_one_order(shop, first.json()["id"], second.json()["id"])


async def test_fastapi(shop: Shop) -> None:
    app = importlib.import_module("fastapi_shop").app
    browser = httpx.AsyncClient(transport=httpx.ASGITransport(app))
    async with app.router.lifespan_context(app), browser:
        await check_endpoint(shop, browser)


async def test_fastapi_with_a_consumer(
    shop: Shop, kafka: Broker, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KAFKA_SERVERS", kafka.address)
    kafka.create_topic("returns")
    kafka.create_topic("returns.dead")
    kafka.produce("returns", b"a book")
    recipe = importlib.import_module("fastapi_consumer")
    serve = recipe.shop.serve
    # With the default session timeout, the embedded broker takes over 20 seconds to form a group.
    recipe.shop.serve = lambda servers: serve({"bootstrap.servers": servers, **FAST_JOIN_SETTINGS})
    app = recipe.app
    async with httpx.AsyncClient(transport=httpx.ASGITransport(app)) as browser:
        async with app.router.lifespan_context(app):
            await asyncio.to_thread(eventually, shop.db.returns.find_one)
            assert (await browser.get("http://shop/livez")).status_code == 200
        assert (await browser.get("http://shop/livez")).status_code == 503
    assert recipe.shop.status().problems == ("the consumer has stopped",)
    assert [each["item"] for each in shop.db.returns.find()] == ["a book"]
    assert shop.replies_were_lost()


async def test_flask_pymongo(shop: Shop) -> None:
    recipe = importlib.import_module("flask_shop")
    with recipe.mongo.cx, httpx.Client(transport=httpx.WSGITransport(recipe.app)) as browser:
        await check_endpoint(shop, browser)
        with pytest.raises(NotFound):
            recipe.mongo.db.orders.find_one_or_404({"item": "pen"})


@pytest.mark.django_backend
def test_django(shop: Shop, tmp_path: Path) -> None:
    """In a process of its own, because Django's settings are global."""
    shutil.copy(Path(__file__).with_name("django_cases.py"), tmp_path)
    process = subprocess.run(
        [sys.executable, "-m", "django", "test", "--noinput", "django_cases"],
        cwd=tmp_path,
        env={**os.environ, "DJANGO_SETTINGS_MODULE": "settings"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert process.returncode == 0, process.stderr
    assert shop.replies_were_lost()
    assert shop.db.list_collection_names() == []  # the records went to the test database too


def test_library_that_builds_its_own_client(shop: Shop, tmp_path: Path) -> None:
    """In a process of its own, because the recipe changes PyMongo."""
    program = """if True:
        from own_client_shop import db, place, results, shop
        import pymongo, saferetry

        print(place("k", "book"), place("k", "book"))

        other = pymongo.MongoClient(*db.client.address)[db.name]

        @shop.once(key="key")
        def fail(key):
            results.store_result(key, "undone", "SUCCESS")
            with saferetry.outside_transaction():
                other.notes.insert_one({"_id": "outside"})
            other.notes.insert_one({"_id": "refused"})

        try:
            fail("failed")
        except saferetry.errors.TransactionUsageError as error:
            assert "another client of the same cluster" in str(error)
    """
    process = subprocess.run(
        [sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False
    )
    assert process.returncode == 0, process.stderr
    assert_one_order(shop, *process.stdout.split())
    assert shop.db.celery_taskmeta.distinct("_id") == ["k"]
    assert shop.db.notes.distinct("_id") == ["outside"]


def test_rabbitmq_acknowledges_only_committed_work_and_its_redelivery(shop, monkeypatch) -> None:
    """The test calls the callback as pika does, so it needs neither pika nor a broker."""
    monkeypatch.setitem(sys.modules, "pika", mock.Mock())
    recipe = importlib.import_module("rabbit_shop")
    acknowledged = []
    channel = mock.Mock(basic_ack=lambda tag: acknowledged.append((tag, shop.orders("item"))))

    def deliver(tag: int, message_id: str, body: bytes) -> None:
        properties = mock.Mock(message_id=message_id)
        recipe.on_message(channel, mock.Mock(delivery_tag=tag), properties, body)

    with recipe.client:
        deliver(1, "k", b"book")
        deliver(2, "k", b"book")
        with pytest.raises(UnicodeDecodeError):
            deliver(3, "invalid", b"\xff")
    assert acknowledged == [(1, [["book"]]), (2, [["book"]])]
    assert shop.replies_were_lost()


def test_rabbitmq_queue_has_no_delivery_limit(monkeypatch, tmp_path: Path) -> None:
    """Restarts in an outage would use up the limit, and the broker would drop the messages."""
    pika = mock.MagicMock()
    monkeypatch.setitem(sys.modules, "pika", pika)
    runpy.run_path(str(tmp_path / "rabbit_shop.py"), run_name="__main__")["client"].close()
    channel = pika.BlockingConnection().__enter__().channel()
    assert channel.queue_declare.call_args.kwargs["arguments"]["x-delivery-limit"] == -1
    faults.allow_unfired()  # nothing commits


@pytest.mark.parametrize("message_id", [None, ""])
def test_rabbitmq_message_without_an_id_is_not_acknowledged(
    shop: Shop, monkeypatch, message_id: str | None
) -> None:
    """That also holds with an `on_failure` that follows the page's advice."""
    monkeypatch.setitem(sys.modules, "pika", mock.Mock())
    recipe = importlib.import_module("rabbit_shop")

    def store(failure):
        if failure.key is None:
            raise failure.exception

    forgiving = recipe.shop.once(key="message_id", name="forgiving", on_failure=store)
    channel = mock.Mock()
    with recipe.client:
        for handler in (recipe.place, forgiving(lambda message_id, body: None)):
            recipe.place = handler
            with pytest.raises(Exception, match="key"):
                recipe.on_message(channel, mock.Mock(), mock.Mock(message_id=message_id), b"book")
    channel.basic_ack.assert_not_called()
    assert shop.orders("item") == []
    faults.allow_unfired()  # nothing commits


def test_change_stream(shop: Shop) -> None:
    recipe = importlib.import_module("stream_shop")
    with recipe.client, recipe.stream_client:
        recipe.open_stream().close()  # a start that ends before its first event
        shop.db.orders.insert_many([{"item": "book"}, {"item": "pen"}])
        with recipe.open_stream() as stream, recipe.open_stream() as second_worker:
            recipe.count(next(stream))
            recipe.count(next(second_worker))
        shop.db.orders.insert_one({"item": "book"})
        with recipe.open_stream() as stream:
            changes = [next(stream), next(stream)]
            for change in changes:
                recipe.count(change)
            shop.db.orders.insert_one({"item": "the next event"})
            changes.append(next(stream))
    assert [each["fullDocument"]["item"] for each in changes] == ["pen", "book", "the next event"]
    assert {each["_id"]: each["count"] for each in shop.db.sales.find()} == {"book": 2, "pen": 1}
    assert shop.replies_were_lost()


def test_change_stream_counts_each_order_of_a_transaction_and_none_of_an_aborted_one(shop) -> None:
    recipe = importlib.import_module("stream_shop")
    with (
        recipe.client,
        recipe.stream_client,
        recipe.open_stream() as stream,
        shop.db.client.start_session() as session,
    ):
        for item, end in (("pen", session.abort_transaction), ("book", session.commit_transaction)):
            session.start_transaction()
            shop.db.orders.insert_many([{"item": item}, {"item": item}], session=session)
            end()
        shop.db.orders.delete_many({})
        shop.db.orders.insert_one({"item": "lamp"})
        for _ in range(3):
            recipe.count(next(stream))
    assert {each["_id"]: each["count"] for each in shop.db.sales.find()} == {"book": 2, "lamp": 1}


def test_change_stream_without_a_filter_gets_one_warning(shop: Shop, caplog) -> None:
    recipe = importlib.import_module("stream_shop")

    @recipe.shop.once(key=lambda change: change["_id"]["_data"])
    def audit(change):
        return change["ns"]["coll"]

    with (
        recipe.client,
        recipe.stream_client,
        recipe.db.watch([{"$match": {"operationType": "insert"}}]) as stream,
    ):
        shop.db.orders.insert_one({"item": "book"})
        assert audit(next(stream)) == "orders"
        assert "change event" not in caplog.text
        assert [audit(next(stream)) for _ in range(2)] == ["saferetry_records"] * 2
    assert caplog.text.count("audit was called with a change event of saferetry_records") == 1


async def test_beanie(shop: Shop) -> None:
    recipe = importlib.import_module("beanie_shop")
    await recipe.start()
    async with recipe.shop.client:
        first = await recipe.place("k", "book")
        second = await recipe.place("k", "book")
    assert_one_order(shop, first.id, second.id)


@mock.patch.dict("mongoengine.base.common._document_registry")  # other tests have an `Order` too
def test_mongoengine(shop: Shop) -> None:
    recipe = importlib.import_module("mongoengine_shop")

    @recipe.shop.once(key="key")
    def add_and_count(key: str) -> int:
        recipe.Order(item="pen").save()
        return recipe.Order.objects.count()

    try:
        assert_one_order(shop, recipe.place("k", "book"), recipe.place("k", "book"))
        assert add_and_count("k") == 2
    finally:
        mongoengine.disconnect()


@pytest.fixture
def fresh_celery(monkeypatch: pytest.MonkeyPatch) -> None:
    """Keep one test's shared tasks from the apps of the others."""
    monkeypatch.setattr(celery._state, "_apps", set())
    monkeypatch.setattr(celery._state, "_on_app_finalizers", {*celery._state._on_app_finalizers})
    monkeypatch.setattr(celery._state._tls, "current_app", None)


@pytest.fixture
def closing_clients(shop: Shop) -> Iterator[None]:
    """Close the clients that a library opens during the test."""
    original = pymongo.MongoClient.__init__
    with mock.patch.object(pymongo.MongoClient, "__init__", autospec=True) as init:
        init.side_effect = original
        yield
    for call in init.call_args_list:
        call.args[0].close()


@pytest.mark.usefixtures("fresh_celery")
def test_celery(shop: Shop) -> None:
    recipe = importlib.import_module("celery_shop")
    queue = celery.Celery(broker="memory://", backend="cache+memory://", set_as_current=False)
    order_ids = []
    with closing(recipe.client), start_worker(queue, perform_ping_check=False):
        for _ in range(2):
            result = queue.tasks["celery_shop.place"].apply_async(["book"], task_id="k")
            order_ids.append(result.get(timeout=60))
            result.forget()
    assert_one_order(shop, *order_ids)


@pytest.fixture
def celery_shop(fresh_celery: None) -> Iterator[Any]:
    """The recipe with a running worker, on a broker in memory."""
    recipe = importlib.import_module("celery_shop")
    recipe.queue.conf.update(
        broker_url="memory://",
        result_backend="cache+memory://",
        task_default_queue=random_name("tasks"),
    )
    recipe.queue.conf.broker_transport_options["polling_interval"] = 0.05
    with closing(recipe.client), start_worker(recipe.queue, perform_ping_check=False):
        yield recipe


def test_celery_task_from_a_repeated_after_commit_call_runs_once(shop: Shop, celery_shop) -> None:
    sent = []
    send = celery_shop.place.apply_async

    def send_and_lose_the_first_reply(*args, **options):
        sent.append(send(*args, **options))
        sent[-1].get(timeout=60, interval=0.05)
        sent[-1].forget()
        if len(sent) == 1:
            raise ConnectionError

    @celery_shop.shop.once(key="key")
    def reorder(key):
        celery_shop.place_later("book")

    reorder("k")
    with mock.patch.object(celery_shop.place, "apply_async", send_and_lose_the_first_reply):
        with pytest.raises(ConnectionError):
            drain(celery_shop.shop)
        drain(celery_shop.shop)
    assert len(sent) == 2
    assert shop.orders("item") == [["book"]]


def test_celery_takes_a_second_delay_for_another_task(shop: Shop, celery_shop) -> None:
    """The page therefore advises a key from the arguments for such a sender."""
    for _ in range(2):
        celery_shop.place.delay("book").get(timeout=60, interval=0.05)
    assert shop.orders("item") == [["book"], ["book"]]


def test_celery_task_outlasts_more_failures_than_celery_allows(shop: Shop, celery_shop) -> None:
    failures = celery.Task.max_retries + 2
    refusal = {"failCommands": ["insert"], "errorCode": 13, "namespace": f"{shop.db.name}.orders"}
    with (
        mock.patch("celery.app.autoretry.get_exponential_backoff_interval", return_value=0),
        failpoint(shop.db.client, "failCommand", refusal, times=failures),
    ):
        retried = mock.Mock()
        celery_shop.place.on_retry = retried
        celery_shop.place.delay("book").get(timeout=60, interval=0.05)
    assert retried.call_count == failures
    assert shop.orders("item") == [["book"]]


@pytest.mark.usefixtures("closing_clients")
def test_mongodb_as_a_broker_forgets_a_task_before_its_acknowledgement(shop: Shop) -> None:
    """The page warns of this, because a killed worker cannot put the task back."""
    with kombu.Connection(uri_for_celery(shop)) as broker, broker.SimpleQueue("tasks") as queue:
        queue.put("task")
        assert shop.db.messages.count_documents({}) == 1
        message = queue.get(timeout=60)
        assert shop.db.messages.count_documents({}) == 0
        message.ack()
    faults.allow_unfired()  # nothing commits


@pytest.mark.usefixtures("fresh_celery", "closing_clients")
def test_celery_with_mongodb_as_broker_and_backend(shop: Shop) -> None:
    recipe = importlib.import_module("celery_shop")
    uri = uri_for_celery(shop)
    queue = celery.Celery(broker=uri, backend=uri, set_as_current=False)

    @queue.task(bind=True, acks_late=True, name="forgetful", shared=False)
    @recipe.shop.once(key=lambda self: self.request.id)
    def forgetful(self: Any) -> None:
        raise self.retry()

    shop.db.closures.insert_one({"item": "book"})
    place = queue.tasks["celery_shop.place"]
    place.max_retries = None
    with closing(recipe.client), start_worker(queue, perform_ping_check=False):
        result = place.delay("book")
        eventually(lambda: result.state == "RETRY")
        shop.db.closures.delete_many({})
        order_id = result.get(timeout=60)
        with pytest.raises(TransactionUsageError, match="outside_transaction"):
            forgetful.delay().get(timeout=60)
    assert_one_order(shop, order_id, order_id)


async def test_motor_applies_each_write_once_and_is_refused_by_an_app(shop):
    with closing(importlib.import_module("motor_shop").client) as client:
        orders = client.get_default_database().orders
        increment = {"$inc": {"n": 1}}
        writes = [
            ("insert", lambda: orders.insert_many([{"_id": n, "n": 0} for n in range(3)])),
            ("insert", lambda: orders.insert_one({"_id": 3, "n": 0})),
            ("update", lambda: orders.update_one({"_id": 0}, increment)),
            ("findAndModify", lambda: orders.find_one_and_update({"_id": 0}, increment)),
            ("update", lambda: orders.bulk_write([pymongo.UpdateOne({"_id": 0}, increment)])),
            ("delete", lambda: orders.delete_one({"n": 0})),
        ]
        for command, write in writes:
            shop.lose_replies(command)
            await write()
            assert shop.replies_were_lost()
        assert shop.orders("n") == [[0], [0], [3]]
        with pytest.raises(ConfigurationError, match="import AsyncMongoClient"):
            App("shop", client)


def test_quix_streams_stores_each_row_of_an_expanded_message_once(shop, monkeypatch):
    # Quix Streams needs an older confluent-kafka than the other tests, so stand-ins replace it.
    # The long suite `frameworks` runs the whole program on the real one.
    monkeypatch.setitem(sys.modules, "quixstreams", SimpleNamespace(Application=None))
    monkeypatch.setitem(sys.modules, "quixstreams.sinks", SimpleNamespace(BaseSink=object))
    recipe = importlib.import_module("quix_shop")

    def write_expanded(*offsets):
        sink = recipe.OrderSink()
        for offset in offsets:
            for n in (1, 2, 2):
                sink.add({"cart": offset, "n": n}, None, 1, [], "carts", 0, offset)
        sink.flush()

    with recipe.client:
        write_expanded(0, 1)
        write_expanded(0, 1, 2)  # after a restart

    assert shop.orders("cart", "n") == [[cart, n] for cart in range(3) for n in (1, 2, 2)]
    assert shop.replies_were_lost()


async def test_motor_keeps_its_sessions_and_serves_odmantic(shop):
    with closing(importlib.import_module("motor_shop").client) as client:
        orders = client.get_default_database().orders
        async with await client.start_session() as session:
            shop.lose_replies("update")
            await session.with_transaction(lambda own: orders.insert_one({"n": 1}, session=own))
            await orders.update_one({}, {"$inc": {"n": 1}}, session=session)
            assert shop.replies_were_lost()
        assert shop.orders("n") == [[2]]

        class Parcel(odmantic.Model):
            weight: int

        engine = odmantic.AIOEngine(client, shop.db.name)
        shop.lose_replies("update")
        parcel = await engine.save(Parcel(weight=3))
        assert shop.replies_were_lost()
        assert await engine.find(Parcel) == [parcel]
