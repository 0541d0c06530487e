"""The timed programs, each with its counterpart that makes the same writes on plain PyMongo.

A program is a context manager that provides a `Round`. It uses only saferetry's public interface.
"""

from __future__ import annotations

import dataclasses
import datetime as dt
import json
import logging
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import Future
from contextlib import closing, contextmanager
from functools import partial
from itertools import count, islice
from typing import Any
from unittest.mock import patch

from confluent_kafka import OFFSET_BEGINNING, Consumer, Producer, TopicPartition
from pydantic import BaseModel

import saferetry
from benchmarks.client import Timing
from benchmarks.releases import inputs
from benchmarks.releases.runtimes import Action, Body, Runtime
from saferetry import App

Round = Callable[[int], Timing]  # makes so many operations

BATCH_SIZE = 500  # the default of `@app.topic`
_ID_HEADER = "event-id"
_PRODUCTS = 1_000
_TIMEOUT = 60.0  # seconds
_POLL_TIMEOUT = 0.01  # seconds


@dataclasses.dataclass(frozen=True)
class Setting:
    """Where a program runs. Its database, its app and its topic are all called `name`."""

    runtime: Runtime
    name: str
    broker: str | None

    @property
    def database(self) -> Any:
        return self.runtime.client[self.name]

    def create_app(self) -> App:
        return App(self.name, self.runtime.client, database=self.name)


def _now() -> Timing:
    return Timing(time.perf_counter(), time.process_time())


def _between(start: Timing, end: Timing) -> Timing:
    return Timing(end.wall - start.wall, end.cpu - start.cpu)


def _round_of(runtime: Runtime, call: Callable[[int], object]) -> Round:
    """Return a round of calls, each of which gets a new number."""
    numbers = count()

    def one_round(operations: int) -> Timing:
        start = _now()
        runtime.run(partial(call, number) for number in islice(numbers, operations))
        return _between(start, _now())

    return one_round


def _wait_for(event: threading.Event, worker: Future[None]) -> None:
    if not event.wait(_TIMEOUT):
        raise RuntimeError("the worker has not finished its round") from worker.exception(0)
    event.clear()


@contextmanager
def update_many(setting: Setting, query: object, update: object) -> Iterator[Round]:
    """Update products, outside any handler. Ten of them are on each shelf."""
    products = setting.database.products
    documents = [{"_id": each, "shelf": each // 10, "sold": 0} for each in range(_PRODUCTS)]
    setting.runtime.run(
        [partial(products.insert_many, documents), partial(products.create_index, "shelf")]
    )
    yield _round_of(setting.runtime, lambda _number: products.update_many(query, update))


def _as_document(value: object) -> object:
    """Convert a value for BSON, as a program without saferetry would."""
    return value.model_dump(mode="json") if isinstance(value, BaseModel) else value


def _as_json(value: object) -> str:
    if isinstance(value, BaseModel):
        return value.model_dump_json()
    return json.dumps(value, default=lambda part: getattr(part, "__dict__", None) or str(part))


def _by_hand(
    setting: Setting, result: object = None, outgoing: Callable[[], object] | None = None
) -> Callable[[int], object]:
    """Return a call that inserts an order, its record and any outbox entry in a transaction."""
    database = setting.database

    def writes(number: int, session: object) -> Iterator[Action]:
        yield partial(database.orders.insert_one, {"_id": number}, session=session)
        if outgoing:
            yield partial(database.outbox.insert_one, {"value": outgoing()}, session=session)
        record = {"_id": number, "result": _as_document(result)}
        yield partial(database.records.insert_one, record, session=session)

    return lambda number: setting.runtime.transaction(partial(writes, number))


def _handler(
    setting: Setting, app: App, *effects: Action, result: object = None
) -> Callable[[int], object]:
    """Return a handler that inserts an order. Its result is annotated if it is a model."""
    orders = setting.database.orders
    function = setting.runtime.function(
        lambda number: (partial(orders.insert_one, {"_id": number}), *effects), result
    )
    if isinstance(result, BaseModel):
        function.__annotations__["return"] = type(result)
    return app.once(key="argument")(function)


@contextmanager
def return_result(setting: Setting, result: object) -> Iterator[Round]:
    if setting.runtime.is_plain:
        yield _round_of(setting.runtime, _by_hand(setting, result))
    else:
        yield _round_of(setting.runtime, _handler(setting, setting.create_app(), result=result))


@contextmanager
def call_with_event(setting: Setting, order: inputs.Order, **options: object) -> Iterator[Round]:
    """Call a handler that is keyed by its event's ID, with these options."""
    if setting.runtime.is_plain:
        call = _by_hand(setting)
        yield _round_of(setting.runtime, lambda number: call(inputs.event(number, order).id))
        return
    orders = setting.database.orders
    function = setting.runtime.function(
        lambda event: [partial(orders.insert_one, {"_id": event.id})]
    )
    handler = setting.create_app().once(key="argument.id", **options)(function)
    yield _round_of(setting.runtime, lambda number: handler(inputs.event(number, order)))


@contextmanager
def count_on_commit(setting: Setting, callbacks: int) -> Iterator[Round]:
    """Increment a counter so many times after each commit: in callbacks, or else in the caller."""
    runtime = setting.runtime
    increments = [partial(next, count())] * callbacks
    if runtime.is_plain:
        call = _by_hand(setting)
    else:
        effects = [partial(saferetry.best_effort_on_commit, each) for each in increments]
        call = _handler(setting, setting.create_app(), *effects)
        increments = []
    yield _round_of(runtime, runtime.function(lambda number: (partial(call, number), *increments)))


@contextmanager
def publish(setting: Setting, value: object) -> Iterator[Round]:
    """Publish one message in each call. No relay runs."""
    if setting.runtime.is_plain:
        yield _round_of(setting.runtime, _by_hand(setting, outgoing=partial(_as_json, value)))
    else:
        app = setting.create_app()
        effect = partial(app.publish, "orders", value, key="customer-4711")
        yield _round_of(setting.runtime, _handler(setting, app, effect))


def _after_commit(setting: Setting, app: App, value: object, body: Body) -> Action:
    """Declare an after-commit function, and return its call with the value."""
    function = setting.runtime.function(body)
    if isinstance(value, BaseModel):
        function.__annotations__["argument"] = type(value)
    return partial(app.after_commit(name="notify")(function), value)


@contextmanager
def record_call(setting: Setting, value: object) -> Iterator[Round]:
    """Record one after-commit call in each call of a handler. No worker runs."""
    if setting.runtime.is_plain:
        yield _round_of(setting.runtime, _by_hand(setting, outgoing=partial(_as_document, value)))
    else:
        app = setting.create_app()
        effect = _after_commit(setting, app, value, lambda _value: ())
        yield _round_of(setting.runtime, _handler(setting, app, effect))


@contextmanager
def make_calls(setting: Setting, value: object) -> Iterator[Round]:
    """Let a new worker make a backlog of calls. The time runs from the first call to the last."""
    runtime = setting.runtime
    if runtime.is_plain:
        yield partial(_make_calls_by_hand, setting, value)
        return
    app = setting.create_app()
    times: list[Timing] = []
    backlog: list[Action] = []
    is_done = threading.Event()

    def note_time(_value: object) -> tuple[()]:
        times.append(_now())
        if len(times) == len(backlog):
            is_done.set()
        return ()

    call = _after_commit(setting, app, value, note_time)
    fill = _round_of(runtime, app.once(key="argument")(runtime.function(lambda _number: backlog)))

    def one_round(operations: int) -> Timing:
        times.clear()
        backlog[:] = [call] * (operations + 1)
        fill(1)
        worker = runtime.start_worker(app, None)
        _wait_for(is_done, worker)
        app.stop()
        worker.result()
        return _between(times[0], times[-1])

    yield one_round


def _make_calls_by_hand(setting: Setting, value: object, operations: int) -> Timing:
    """Claim each call, validate its argument, and delete it."""
    outbox = setting.database.outbox
    document = _as_document(value)
    backlog = [{"_id": number, "value": document} for number in range(operations)]
    setting.runtime.run([partial(outbox.insert_many, backlog)])

    def actions() -> Iterator[Action]:
        for number in range(operations):
            lease = {"$set": {"claimed": dt.datetime.now(dt.UTC)}}
            yield partial(outbox.find_one_and_update, {"_id": number}, lease)
            if isinstance(value, BaseModel):
                yield partial(value.model_validate, document)
            yield partial(outbox.delete_one, {"_id": number})

    start = _now()
    setting.runtime.run(actions())
    return _between(start, _now())


@contextmanager
def consume(
    setting: Setting, value: BaseModel, *, is_typed: bool = True, batch: bool = False
) -> Iterator[Round]:
    """Make one insert for each message of a backlog that reaches a running consumer.

    The time runs from sending the backlog until the last write has returned.
    """
    payload = value.model_dump_json().encode()
    model = type(value) if is_typed else None
    seen = setting.database.seen
    is_done = threading.Event()
    remaining = 0

    def store(received: Any) -> Iterator[Action]:
        nonlocal remaining
        if batch:
            yield partial(seen.insert_many, [{"kind": "order"} for _ in received])
        else:
            yield partial(seen.insert_one, {"kind": "order"})
        remaining -= len(received) if batch else 1
        if remaining == 0:
            is_done.set()

    producer = Producer({"bootstrap.servers": setting.broker, "linger.ms": 1_000})
    consumer = _plain_loop if setting.runtime.is_plain else _topic_handler

    def one_round(operations: int) -> Timing:
        nonlocal remaining
        remaining = operations
        start = _now()
        for _ in range(operations):
            producer.produce(setting.name, payload)
        producer.flush()
        _wait_for(is_done, worker)
        return _between(start, _now())

    with consumer(setting, model, store, batch=batch) as worker:
        yield one_round
    producer.close()


@contextmanager
def consume_events(
    setting: Setting,
    order: inputs.Order,
    *,
    same: tuple[str, ...] | None = None,
    key_in_header: bool = False,
    has_failure: bool = False,
    batch: bool = False,
    **options: object,
) -> Iterator[Round]:
    """Like `consume`, but each message has its own ID, and the time ends with the last commit.

    Args:
        setting: where the program runs.
        order: the content of each event.
        same: if given, the ID is the topic's key, unless the release has no such keys.
        key_in_header: whether that key is read from a header instead of the payload.
        has_failure: whether the handler raises after its insert in the middle of each backlog.
        batch: whether the handler takes a list.
        options: further ones for `@app.topic`.
    """
    is_plain = setting.runtime.is_plain
    seen = setting.database.seen
    numbers = count()
    has_reached_last, is_done = threading.Event(), threading.Event()
    failing_id = last_id = None

    def store(received: Any) -> Iterator[Action]:
        events = received if batch else [received]
        if batch:
            yield partial(seen.insert_many, [{"event": each.id} for each in events])
        else:
            yield partial(seen.insert_one, {"event": received.id})
        if events[-1].id == failing_id and not is_plain:
            raise ValueError("the order is refused")
        if events[-1].id == last_id:
            (is_done if is_plain else has_reached_last).set()

    def note_commit(event: saferetry.events.Event) -> None:
        if event.kind == "done" and has_reached_last.is_set():
            has_reached_last.clear()
            is_done.set()

    def one_round(operations: int) -> Timing:
        nonlocal failing_id, last_id
        events = [inputs.event(number, order) for number in islice(numbers, operations)]
        payloads = {each.id: each.model_dump_json().encode() for each in events}
        failing_id = events[operations // 2 - 1].id if has_failure and operations > 1 else None
        last_id = events[-1].id
        start = _now()
        for event_id, payload in payloads.items():
            producer.produce(setting.name, payload, headers={_ID_HEADER: event_id})
        producer.flush()
        _wait_for(is_done, worker)
        return _between(start, _now())

    if same is not None:
        key = saferetry.header(_ID_HEADER) if key_in_header else "argument.id"
        options.update(key=key, same=same)
    if has_failure:
        options["on_failure"] = setting.runtime.function(lambda _failure: ())
    producer = Producer({"bootstrap.servers": setting.broker, "linger.ms": 1_000})
    consumer = _plain_loop if is_plain else partial(_topic_handler, **options)
    stop_listening = saferetry.events.listen(note_commit)
    without_log = patch.object(logging.getLogger("saferetry"), "disabled", has_failure)
    with without_log, consumer(setting, inputs.Event, store, batch=batch) as worker:
        yield one_round
    stop_listening()
    producer.close()


@contextmanager
def _topic_handler(
    setting: Setting, model: type[BaseModel] | None, store: Body, *, batch: bool, **options: Any
) -> Iterator[Future[None]]:
    app = setting.create_app()
    function = setting.runtime.function(store)
    if model:
        function.__annotations__["argument"] = list[model] if batch else model
    app.topic(setting.name, batch=batch, **options)(function)
    worker = setting.runtime.start_worker(app, {"bootstrap.servers": setting.broker})
    try:
        yield worker
    finally:
        app.stop()
    worker.result()


@contextmanager
def _plain_loop(
    setting: Setting, model: type[BaseModel] | None, store: Body, *, batch: bool
) -> Iterator[Future[None]]:
    """Poll, validate and write, at least once. The offsets are committed automatically."""
    is_stopping = threading.Event()

    def actions() -> Iterator[Action]:
        settings = {"bootstrap.servers": setting.broker, "group.id": setting.name}
        with closing(Consumer(settings)) as consumer:
            consumer.assign([TopicPartition(setting.name, 0, OFFSET_BEGINNING)])
            while not is_stopping.is_set():
                values = [each.value() for each in consumer.consume(BATCH_SIZE, _POLL_TIMEOUT)]
                if model:
                    values = list(map(model.model_validate_json, values))
                for received in [values] if batch and values else values:
                    yield from store(received)

    loop = setting.runtime.start(actions())
    try:
        yield loop
    finally:
        is_stopping.set()
    loop.result()
