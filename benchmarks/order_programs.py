"""The programs of `benchmarks.payloads`. Each decodes orders and upserts them.

A program is written once, and runs either on plain PyMongo or on saferetry.
"""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from itertools import count, islice
from typing import Any

import aiokafka
import confluent_kafka
import pymongo
from faststream.kafka import KafkaMessage
from faststream.kafka.message import KafkaAckableMessage
from faststream.kafka.parser import AioKafkaBatchParser
from kafka import TopicPartition
from kafka.consumer.fetcher import ConsumerRecord
from pydantic import TypeAdapter
from pymongo import ReplaceOne, monitoring

import saferetry
from benchmarks.orders import Order, OrderData, encoded_order
from tests.support import random_name

TOPIC = "orders"
POLL_SIZE = 500
CALLS_PER_ROUND = 100
TOPIC_SIZE = 8 * POLL_SIZE

_TIMESTAMP = 1_767_225_600_000  # milliseconds
_TIMEOUT = 120  # seconds

Document = dict[str, Any]


@dataclass(frozen=True)
class Cost:
    """Seconds of wall time, of the process's CPU time, and of that CPU time under locks."""

    wall: float
    cpu: float
    locked_cpu: float

    def since(self, start: Cost, orders: int) -> Cost:
        """Return the cost of each order between two readings."""
        return Cost(
            (self.wall - start.wall) / orders,
            (self.cpu - start.cpu) / orders,
            (self.locked_cpu - start.locked_cpu) / orders,
        )


class Meter(monitoring.CommandListener):
    """Reads the clocks. As a listener, it adds up the CPU time from a first write to the commit."""

    def __init__(self) -> None:
        self._locked_cpu = 0.0
        self._first_write: float | None = None

    def read(self) -> Cost:
        return Cost(time.perf_counter(), time.process_time(), self._locked_cpu)

    def started(self, event: monitoring.CommandStartedEvent) -> None:
        is_write = event.command_name in ("insert", "update") and "autocommit" in event.command
        if is_write and self._first_write is None:
            self._first_write = time.process_time()

    def succeeded(self, event: monitoring.CommandSucceededEvent) -> None:
        if event.command_name == "commitTransaction" and self._first_write is not None:
            self._locked_cpu += time.process_time() - self._first_write
            self._first_write = None

    def failed(self, event: monitoring.CommandFailedEvent) -> None:
        """Do nothing: the stored data is checked."""


@dataclass(frozen=True)
class Setting:
    """Where and how a program runs.

    Attributes:
        watches_locks: Whether the meter listens to the commands, which costs time of its own.
    """

    uri: str
    broker: str
    on_saferetry: bool
    watches_locks: bool = False


@dataclass(frozen=True)
class Form:
    """What a program makes of an order's JSON, and how it turns that into a document."""

    annotation: Any
    decode: Callable[[bytes], Any]
    dump: Callable[[Any], Document]


def models() -> Form:
    return Form(Order, Order.model_validate_json, partial(Order.model_dump, mode="json"))


def dataclasses() -> Form:
    adapter = TypeAdapter(OrderData)
    return Form(OrderData, adapter.validate_json, partial(adapter.dump_python, mode="json"))


def dicts() -> Form:
    return Form(Document, json.loads, lambda order: order)


def validated_inside() -> Form:
    return Form(
        bytes, bytes, lambda value: Order.model_validate_json(value).model_dump(mode="json")
    )


def decoded_inside() -> Form:
    return Form(bytes, bytes, json.loads)


def beanie_documents(uri: str) -> Form:
    """Import Beanie only here, because saferetry then searches all arguments for its documents."""
    import beanie  # noqa: PLC0415

    class StoredOrder(beanie.Document, Order):
        pass

    async def initialize() -> None:
        async with pymongo.AsyncMongoClient(uri) as client:
            await beanie.init_beanie(client.beanie, document_models=[StoredOrder])

    asyncio.run(initialize())
    dump = partial(StoredOrder.model_dump, mode="json", exclude={"id"})
    return Form(StoredOrder, StoredOrder.model_validate_json, dump)


def upserts(documents: Iterable[Document]) -> list[ReplaceOne[Document]]:
    return [ReplaceOne({"_id": each["number"]}, each, upsert=True) for each in documents]


class Program:
    """A program with a database of its own. A subclass defines `handle`."""

    orders_per_round = POLL_SIZE
    is_async = False

    def __init__(self, setting: Setting) -> None:
        self.setting = setting
        self.meter = Meter()
        package = saferetry if setting.on_saferetry else pymongo
        client_class = package.AsyncMongoClient if self.is_async else package.MongoClient
        listeners = [self.meter] if setting.watches_locks else []
        self.client = client_class(setting.uri, socketTimeoutMS=60_000, event_listeners=listeners)
        self.orders = self.client[random_name("bench")].orders
        self._numbers = count()

    def once(self, function: Callable[..., Any], **options: Any) -> Callable[..., Any]:
        """Return the function, under `@app.once` if the program runs on saferetry."""
        if not self.setting.on_saferetry:
            return function
        name = self.orders.database.name
        return saferetry.App(name, self.client, database=name).once(**options)(function)

    def handle(self, values: dict[int, bytes]) -> None:
        """Decode and store these orders, which are given by their number."""
        raise NotImplementedError

    def run_round(self) -> Cost:
        """Handle further orders, check that they are stored, and return the cost of one."""
        numbers = islice(self._numbers, self.orders_per_round)
        values = {number: encoded_order(number) for number in numbers}
        start = self.meter.read()
        self.handle(values)
        cost = self.meter.read().since(start, len(values))
        self.check(values)
        return cost

    def check(self, values: dict[int, bytes]) -> None:
        """Raise a `RuntimeError` unless these orders are stored with their totals."""
        expected = {number: json.loads(value)["total"] for number, value in values.items()}
        with pymongo.MongoClient(self.setting.uri) as client:
            orders = client[self.orders.database.name].orders
            stored = orders.find({"_id": {"$in": list(expected)}}, {"total": True})
            if {each["_id"]: each["total"] for each in stored} != expected:
                raise RuntimeError(f"{type(self).__name__} has stored the wrong orders")


class Poll(Program):
    """A loop on kafka-python, whose `value_deserializer` makes the form."""

    def __init__(self, setting: Setting, form: Form) -> None:
        super().__init__(setting)
        self._decode = form.decode

        def store(polled):
            values = (record.value for records in polled.values() for record in records)
            self.orders.bulk_write(upserts(map(form.dump, values)))

        self._store = self.once(store)

    def handle(self, values: dict[int, bytes]) -> None:
        records = [
            ConsumerRecord(
                TOPIC, 0, 0, offset, _TIMESTAMP, 0, None, self._decode(value), [], None, -1, 0, -1
            )
            for offset, value in values.items()
        ]
        self._store({TopicPartition(TOPIC, 0): records})


class ImportOnly(Poll):
    """The same loop without a decorator."""

    def once(self, function: Callable[..., Any], **options: Any) -> Callable[..., Any]:
        return function


class FastStreamBatch(Program):
    """A subscriber with `batch=True`. FastStream's own parser makes its message and its body."""

    is_async = True

    def __init__(self, setting: Setting) -> None:
        super().__init__(setting)
        self._runner = asyncio.Runner()
        self._parser = AioKafkaBatchParser(KafkaAckableMessage, regex=None)
        self._adapter = TypeAdapter(list[Order])
        dump = models().dump

        async def store(orders: list[Order], message: KafkaMessage) -> None:
            await self.orders.bulk_write(upserts(map(dump, orders)))

        self._store = self.once(store)

    def handle(self, values: dict[int, bytes]) -> None:
        self._runner.run(self._consume(values))

    async def _consume(self, values: dict[int, bytes]) -> None:
        records = tuple(
            aiokafka.ConsumerRecord(TOPIC, 0, offset, _TIMESTAMP, 0, None, value, None, -1, 0, ())
            for offset, value in values.items()
        )
        message = await self._parser.parse_batch(records)
        message.set_decoder(self._parser.decode_batch)
        await self._store(self._adapter.validate_python(await message.decode()), message)


class KeyedCall(Program):
    """A web endpoint's call, which takes an idempotency key and an order, and returns the order."""

    orders_per_round = CALLS_PER_ROUND

    def __init__(self, setting: Setting, form: Form) -> None:
        super().__init__(setting)
        self._decode = form.decode

        def place(key, order):
            document = form.dump(order)
            self.orders.replace_one({"_id": document["number"]}, document, upsert=True)
            return order

        place.__annotations__ = {"key": str, "order": form.annotation, "return": form.annotation}
        self._place = self.once(place, key="key")

    def handle(self, values: dict[int, bytes]) -> None:
        for number, value in values.items():
            self._place(str(number), self._decode(value))


class TopicConsumer(Program):
    """`@app.topic` with `Order` or `list[Order]`, or else a plain loop on confluent-kafka.

    Each round is a new group that reads the topic from its start. It is timed from the start of
    one call to that of a later one, which leaves out the start-up and a batch's first short lists.
    """

    def __init__(self, setting: Setting, *, batch: bool) -> None:
        super().__init__(setting)
        self._batch = batch
        self._timed = range(2 * POLL_SIZE, 6 * POLL_SIZE) if batch else range(50, 350)
        self._dump = models().dump
        self._readings: list[tuple[int, Cost]] = []  # with the number of the call's first order
        self._is_done = threading.Event()

    def run_round(self) -> Cost:
        self.orders = self.client[random_name("bench")].orders
        self._readings.clear()
        self._is_done.clear()
        if self.setting.on_saferetry:
            self._run_app()
        else:
            self._run_loop()
        (first, start), (last, end) = self._readings
        self.check({number: encoded_order(number) for number in range(first, last)})
        return end.since(start, last - first)

    def _on_call(self, number: int) -> None:
        bound = self._timed.stop if self._readings else self._timed.start
        if number >= bound and not self._is_done.is_set():
            self._readings.append((number, self.meter.read()))
            if bound == self._timed.stop:
                self._is_done.set()

    def _store(self, order: Order) -> None:
        self._on_call(order.number)
        self.orders.replace_one({"_id": order.number}, self._dump(order), upsert=True)

    def _store_many(self, orders: list[Order]) -> None:
        self._on_call(orders[0].number)
        self.orders.bulk_write(upserts(map(self._dump, orders)))

    def _run_app(self) -> None:
        def store(order: Order) -> None:
            self._store(order)

        def store_many(orders: list[Order]) -> None:
            self._store_many(orders)

        name = self.orders.database.name
        app = saferetry.App(name, self.client, database=name)
        app.topic(TOPIC, batch=self._batch)(store_many if self._batch else store)
        with ThreadPoolExecutor(1) as thread:
            run = thread.submit(app.run, {"bootstrap.servers": self.setting.broker}, workers=1)
            run.add_done_callback(lambda _: self._is_done.set())
            self._is_done.wait(_TIMEOUT)
            app.stop()
            run.result()

    def _run_loop(self) -> None:
        settings = {
            "bootstrap.servers": self.setting.broker,
            "group.id": self.orders.database.name,
            "enable.auto.commit": False,
        }
        with closing(confluent_kafka.Consumer(settings)) as consumer:
            consumer.assign([confluent_kafka.TopicPartition(TOPIC, 0, 0)])
            while not self._is_done.is_set():
                messages = consumer.consume(POLL_SIZE, _TIMEOUT)
                orders = (Order.model_validate_json(message.value()) for message in messages)
                if self._batch:
                    self._store_many(list(orders))
                else:
                    for order in orders:
                        self._store(order)
                consumer.commit()
