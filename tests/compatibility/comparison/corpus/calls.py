"""`@app.once`: each way of calling it, with each payload, under each disturbance."""

import itertools
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, NamedTuple

import aiokafka
import confluent_kafka
import faststream.kafka.message
import kafka.consumer.fetcher
from faststream.kafka import KafkaMessage

from saferetry import App
from tests.compatibility.comparison.corpus.disturbances import DISTURBANCES, Case, Ledger
from tests.compatibility.comparison.corpus.observations import cost, describe
from tests.compatibility.comparison.corpus.payloads import PAYLOADS
from tests.compatibility.comparison.corpus.runners import ASYNC, SYNC, outcome_of
from tests.compatibility.comparison.corpus.servers import own_part_of
from tests.compatibility.comparison.corpus.workloads import Commands

_TIMESTAMP = 1_800_000_000_000
_current = SimpleNamespace(case=None)


def confluent_message(topic, offset, payload):
    timestamp = (confluent_kafka.TIMESTAMP_CREATE_TIME, _TIMESTAMP)
    message = confluent_kafka.Message(topic=topic, partition=0, offset=offset, timestamp=timestamp)
    message.set_value(payload)  # as `DeserializingConsumer` does
    return message


def aiokafka_record(topic, offset, payload):
    return aiokafka.ConsumerRecord(topic, 0, offset, _TIMESTAMP, 0, None, payload, None, 0, 2, ())


def kafka_python_record(topic, offset, payload):
    fields = (topic, 0, 0, offset, _TIMESTAMP, 0, None, payload, [], None, 0, 2, 0)
    return kafka.consumer.fetcher.ConsumerRecord(*fields)


def faststream_message(raw_message):
    return faststream.kafka.message.KafkaMessage(raw_message, b"30", consumer=None)


def _opened(message):
    if callable(message.offset):
        return message.offset(), message.value()
    return message.offset, message.value


async def of_argument(key, number, payload):
    await _current.case.handle(number, payload)
    return number


async def of_message(message):
    await _current.case.handle(*_opened(message))
    return "handled"


async def of_list(messages):
    for message in messages:
        await _current.case.handle(*_opened(message))


async def of_partitions(polled):
    for messages in polled.values():
        await of_list(messages)


async def of_body(payload, message: KafkaMessage):
    await _current.case.handle(message.raw_message.offset, payload)


async def of_bodies(payloads: list, message: KafkaMessage):
    for record, payload in zip(message.raw_message, payloads, strict=True):
        await _current.case.handle(record.offset, payload)


async def on_failure(failure):
    _current.case.on_failure(failure)


class Way(NamedTuple):
    """A way of calling a handler.

    Attributes:
        handler: A function that passes its payloads to the current case.
        calls: Takes a topic and its payloads by offset, and returns the arguments of each call.
        runner: Whether the handler is sync or async.
        good_messages: How many messages it gets, apart from a bad neighbour.
        options: Those of `@app.once`.
    """

    handler: Callable[..., Any]
    calls: Callable[..., list]
    runner: Any
    good_messages: int = 1
    options: dict = {}  # noqa: RUF012 - never modified


def directly(topic, payloads):
    return [(f"{topic}/{number}", number, payload) for number, payload in payloads.items()]


def one_by_one(make):
    return lambda topic, payloads: [(make(topic, *each),) for each in payloads.items()]


def as_list(make):
    return lambda topic, payloads: [([make(topic, *each) for each in payloads.items()],)]


def by_partition(make):
    return lambda topic, payloads: [
        ({kafka.TopicPartition(topic, 0): [make(topic, *each) for each in payloads.items()]},)
    ]


def as_bodies(topic, payloads):
    return [
        (payload, faststream_message(aiokafka_record(topic, offset, b"30")))
        for offset, payload in payloads.items()
    ]


def as_batch_of_bodies(topic, payloads):
    records = tuple(aiokafka_record(topic, offset, b"30") for offset in payloads)
    return [(list(payloads.values()), faststream_message(records))]


BY_KEY = {"key": "key"}
UNCOMPARED = {"key": "key", "same": ()}
WAYS = {
    "argument": Way(of_argument, directly, ASYNC, options=BY_KEY),
    "uncompared argument": Way(of_argument, directly, SYNC, options=UNCOMPARED),
    "confluent-kafka message": Way(of_message, one_by_one(confluent_message), SYNC),
    "kafka-python message": Way(of_message, one_by_one(kafka_python_record), SYNC),
    "aiokafka message": Way(of_message, one_by_one(aiokafka_record), ASYNC),
    "FastStream message": Way(of_body, as_bodies, ASYNC, options={"same": ()}),
    "confluent-kafka poll": Way(of_list, as_list(confluent_message), SYNC, 2),
    "kafka-python poll": Way(of_partitions, by_partition(kafka_python_record), SYNC, 2),
    "FastStream poll": Way(of_bodies, as_batch_of_bodies, ASYNC, 2),
}


def observe(servers):
    for name, way in own_part_of(WAYS.items()):
        yield from way.runner.run(_observe_way(servers, name, way))


async def _observe_way(servers, name, way):
    runner = way.runner
    ledger = Ledger(servers)
    commands = Commands()
    client = runner.client_class(servers.uri(ledger.plain), event_listeners=[commands])
    once = App("calls", client).once(on_failure=runner.function(on_failure), **way.options)
    handler = once(runner.function(way.handler))
    results = []
    for payload, disturbance in itertools.product(PAYLOADS, DISTURBANCES):
        rows = (name, runner.name, payload, disturbance)
        database = client.get_default_database()
        case = Case(rows, PAYLOADS[payload], DISTURBANCES[disturbance], ledger, database)
        _current.case = case
        results.append((case, await _deliver(case, handler, way, topic=f"topic-{len(results)}")))
    effects = ledger.effects()
    assert any(case.disturbance.conflicts and case.runs > way.good_messages for case, _ in results)
    return [
        *((case.rows, case.observations(effects) | seen) for case, seen in results),
        ((name, runner.name, "all cases"), {"commands": cost(commands.total(), factor=1.5)}),
    ]


async def _deliver(case, handler, way, topic):
    outcomes = []
    for _ in range(case.disturbance.deliveries):
        numbers = case.disturbance.numbers(way.good_messages)
        payloads = {number: case.payload.make() for number in numbers}
        for arguments in way.calls(topic, payloads):
            outcomes.append(await outcome_of(handler, *arguments))  # noqa: PERF401 - in order
    seen = {"outcomes": outcomes}
    if not case.disturbance.modifies:
        seen["left to the caller"] = [describe(payload) for payload in payloads.values()]
    return seen
