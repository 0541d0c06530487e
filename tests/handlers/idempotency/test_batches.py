"""`@app.once()` with the messages of one poll: each takes effect once, however they are grouped."""

import json
import socket
import threading
import time
import weakref
from collections import Counter
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from typing import Annotated, TypedDict

import confluent_kafka
import pydantic
import pytest
from aiokafka import ConsumerRecord, TopicPartition
from faststream import Depends
from faststream.kafka import KafkaMessage
from faststream.message import StreamMessage
from pymongo import UpdateOne
from pymongo.errors import BulkWriteError

from saferetry import App, Failure
from saferetry._handlers.identity import names
from saferetry._tools.lab.frames import read_frame
from saferetry.errors import ConfigurationError, KeyReusedError
from saferetry.testing import MockClient, deliver_twice, make_message
from tests.support import PATIENCE, Fault, eventually, fail_command
from tests.support.clock import stopped_clock
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import sync_only


def message(offset, value=None, partition=0):
    value = offset if value is None else value
    return make_message(value, topic="orders", partition=partition, offset=offset, timestamp=1)


def messages(*offsets):
    return [message(offset) for offset in offsets]


def record(offset, partition=0, value=None):
    value = str(offset).encode() if value is None else value
    return ConsumerRecord("orders", partition, offset, 1, 0, None, value, None, 0, 0, ())


def offsets(batch):
    return [each.offset() for each in batch]


async def count(service, batch):
    increments = [UpdateOne({"_id": n}, {"$inc": {"n": 1}}, upsert=True) for n in offsets(batch)]
    await done(service.db.c.bulk_write(increments))


def counts(service):
    return {document["_id"]: document["n"] for document in service.plain_db.c.find()}


def once_each(*numbers):
    return dict.fromkeys(numbers, 1)


def deploy(service):
    """Return the decorator for `write` in a new deployment, which has forgotten the earlier one."""
    for owner in [each for each in names._owners if each[0] == service.app.name]:
        del names._owners[owner]
    return service.once(None, name="write")


def batch_form(service, seen=None):
    @deploy(service)
    async def write(batch):
        if seen is not None:
            seen.append(offsets(batch))
        await count(service, batch)
        return len(batch)

    return write


def single_form(service):
    @deploy(service)
    async def write(incoming):
        await count(service, [incoming])

    return write


async def test_function_gets_only_new_messages_however_a_redelivery_is_cut(service):
    seen = []
    write = batch_form(service, seen)
    assert await done(write(messages(1, 2, 3, 4))) == 4
    assert await done(write(messages(1, 2, 3, 4, 5, 6))) == 2
    assert await done(write(messages(0, 2, 7, 6, 8))) == 3
    assert await done(write(messages(3, 4))) is None
    assert seen == [[1, 2, 3, 4], [5, 6], [0, 7, 8]]
    assert counts(service) == once_each(*range(9))


@pytest.mark.parametrize("empty", [[], (), {}, {TopicPartition("orders", 0): []}])
async def test_empty_poll_calls_nothing_and_sends_nothing(service, empty):
    assert await done(batch_form(service)(empty)) is None
    assert (service.runs, service.log.names()) == (0, [])


async def test_shape_of_the_batch_is_kept(service):
    seen = []

    @service.once(None)
    async def write(tenant, polled):
        seen.append(polled)
        await service.insert(len(seen))

    first, second = TopicPartition("orders", 0), TopicPartition("orders", 1)
    await done(write("a", {first: [record(0)], second: [record(0, 1)]}))
    await done(write("a", {first: [record(0)], second: [record(0, 1), record(1, 1)]}))
    await done(write(polled=(record(0), record(1), record(2)), tenant="a"))
    await done(write("a", []))
    assert seen[1:] == [{second: [record(1, 1)]}, (record(1), record(2))]
    with pytest.raises(KeyReusedError, match="other arguments"):
        await done(write("b", [record(0)]))


@pytest.mark.usefixtures("driven_clock")  # a statement that seems slow adds a record lookup
async def test_number_of_commands_does_not_depend_on_the_size(service):
    write = batch_form(service)
    await done(write(messages(0)))
    for batch in (messages(1, 2), messages(*range(3, 503))):
        service.log.clear()
        await done(write(batch))
        assert service.log.names() == ["find", "update", "insert", "commitTransaction"]
    service.log.clear()
    await done(write(messages(*range(3, 600))))
    assert service.log.names() == ["find", "find", "update", "insert", "commitTransaction"]


async def test_single_and_batch_form_skip_each_others_messages(service):
    write = single_form(service)
    await done(write(message(0)))
    await done(write(message(2)))
    await done(batch_form(service)(messages(0, 1, 2, 3)))
    write = single_form(service)
    for offset in range(5):
        await done(write(message(offset)))
    assert counts(service) == once_each(*range(5))
    with pytest.raises(KeyReusedError, match="another message was processed at orders/0/3"):
        await done(write(message(3, "recreated")))


@pytest.mark.parametrize("first", [single_form, batch_form])
async def test_other_message_at_a_known_position_is_refused(service, first):
    await done(first(service)(message(0) if first is single_form else messages(0)))
    with pytest.raises(KeyReusedError, match="another message was processed at orders/0/0"):
        await done(batch_form(service)([message(0, "recreated"), message(1)]))
    assert counts(service) == once_each(0)


async def test_record_without_a_message_hash_is_compared_under_its_parameters_name(service):
    await done(single_form(service)(message(0)))
    service.records.update_many({}, {"$unset": {"message": ""}})  # as 0.3 wrote it
    with pytest.raises(KeyReusedError, match="give 'batch' that parameter's name"):
        await done(batch_form(service)(messages(0, 1)))

    @deploy(service)
    async def write(incoming):
        await count(service, incoming)

    await done(write(messages(0, 1)))
    assert counts(service) == once_each(0, 1)
    with pytest.raises(KeyReusedError):
        await done(write([message(0, "recreated")]))


async def test_message_that_is_twice_in_a_batch_counts_once(service):
    write = batch_form(service)
    await done(write(messages(0, 1, 0)))
    assert counts(service) == once_each(0, 1)
    with pytest.raises(KeyReusedError, match="two different messages at orders/0/2"):
        await done(write([message(2), message(2, "other")]))


async def test_overlapping_consumers_apply_each_message_once(service):
    write = batch_form(service)
    batches = [messages(*range(start, start + 20)) for start in range(0, 40, 5)]
    results = await service.call_concurrently(write, *batches)
    assert counts(service) == once_each(*range(55))
    assert sum(result or 0 for result in results) == 55


@sync_only
@pytest.mark.parametrize("fails", [False, True])
async def test_messages_that_another_consumer_completes_meanwhile_are_left_out(service, fails):
    seen = []

    @service.once(None)
    async def write(batch):
        seen.append(offsets(batch))
        if len(seen) == 1:
            other = threading.Thread(target=write, args=(messages(1),))
            other.start()
            eventually(lambda: not other.is_alive())
            if fails:
                raise HandlerError("the order exists")
        await count(service, batch)

    write(messages(0, 1, 2))
    assert seen == [[0, 1, 2], [1], [0, 2]]
    assert counts(service) == once_each(0, 1, 2)


@pytest.mark.parametrize("command", ["find", "update", "insert", "commitTransaction"])
async def test_lost_replies_change_neither_effects_nor_result(service, command):
    write = batch_form(service)
    await done(write(messages(0)))
    service.proxy.arm(command=command, times=3)
    assert await done(write(messages(0, 1, 2))) == 2
    assert counts(service) == once_each(0, 1, 2)


async def test_result_survives_a_commit_that_only_the_records_confirm(service, admin):
    write = batch_form(service)
    error = {"code": 100, "errmsg": "unsatisfiable"}
    with fail_command(
        admin, app_name=service.app.name, commands=["commitTransaction"], writeConcernError=error
    ):
        assert await done(write(messages(0, 1))) == 2
    assert (service.runs, counts(service)) == (1, once_each(0, 1))


async def test_result_is_that_of_the_attempt_whose_commit_arrives_late(
    service, admin, driven_clock
):
    commits = []

    def withhold_first_commit(command, frame):
        if command != "commitTransaction" or service.runs > 1:
            return None
        if not commits:
            driven_clock.advance(31)  # no time is left to repeat it
        commits.append(frame)
        return Fault("cut")

    def deliver_first_commit():
        with socket.create_connection(("127.0.0.1", service.proxy.port), PATIENCE) as connection:
            connection.sendall(commits[-1])
            assert read_frame(connection).is_ok_reply

    @service.once(None)
    async def write(batch):
        if service.runs == 2:
            deliver_first_commit()
        await count(service, batch)
        return f"attempt {service.runs}"

    service.proxy.follow(withhold_first_commit)
    with fail_command(admin, app_name=service.app.name, commands=["killSessions"], errorCode=2):
        assert await done(write(messages(0, 1))) == "attempt 1"
    assert (service.runs, counts(service)) == (2, once_each(0, 1))


async def test_failure_commits_nothing_of_the_batch(service):
    @service.once(None)
    async def write(batch):
        await count(service, batch)
        raise HandlerError

    with pytest.raises(HandlerError):
        await done(write(messages(0, 1)))
    assert counts(service) == {}
    assert service.records.count_documents({}) == 0


@pytest.mark.parametrize("is_nested", [False, True])
async def test_on_failure_gets_only_the_messages_that_fail_alone(service, is_nested):
    failures = []
    order = []

    async def keep(failure: Failure):
        failures.append((failure.key, offsets(failure.arguments["batch"])))
        await service.insert(failure.key, "failed")
        return "kept"

    @service.once(None, on_failure=service.api.function(keep))
    async def write(batch):
        numbers = offsets(batch)
        await count(service, batch)
        batch.clear()
        if {3, 12} & {*numbers}:
            raise HandlerError
        order.extend(numbers)
        return "written"

    @service.once()
    async def outer(key, batch):
        return await done(write(batch))

    good = [n for n in range(16) if n not in (3, 12)]
    for key in ("first", "again"):
        batch = messages(*range(16))
        assert await done(outer(key, batch) if is_nested else write(batch)) is None
    assert failures == [("orders/0/3", [3]), ("orders/0/12", [12])]
    assert (order, counts(service)) == (good, once_each(*good))
    assert service.stored(collection="failed") == ["orders/0/12", "orders/0/3"]


@pytest.mark.usefixtures("driven_clock")
async def test_parts_do_not_repeat_the_time_of_retry_on(service):
    service.connect(handler_retry_ms=200)
    runs = Counter()

    async def keep(failure: Failure):
        await service.insert(failure.key, "failed")

    @service.once(None, retry_on=HandlerError, on_failure=service.api.function(keep))
    async def write(batch):
        runs[tuple(offsets(batch))] += 1
        raise HandlerError

    await done(write(messages(0, 1)))
    assert (runs[0,], runs[1,]) == (1, 1)
    assert service.stored(collection="failed") == ["orders/0/0", "orders/0/1"]


async def test_nested_batch_skips_completed_messages(service):
    write = batch_form(service)

    @service.once()
    async def outer(key, batch):
        return await done(write(batch))

    assert await done(outer("a", messages(0, 1))) == 2
    assert await done(outer("b", messages(1, 2))) == 1
    assert await done(outer("c", messages(0, 2))) is None
    assert counts(service) == once_each(0, 1, 2)


async def test_function_may_call_itself_with_a_part_of_its_batch(service):
    @service.once(None)
    async def write(batch):
        await count(service, batch[:1])
        await done(write(batch[1:]))

    await done(write(messages(0, 1, 2)))
    await done(write(messages(2, 3)))
    assert counts(service) == once_each(0, 1, 2, 3)


async def test_error_event_is_passed_on_and_does_not_use_up_its_offset(service):
    end = confluent_kafka.KafkaError(confluent_kafka.KafkaError._PARTITION_EOF)
    event = confluent_kafka.Message(topic="orders", partition=0, offset=1, error=end)
    seen = []

    @service.once(None)
    async def write(batch):
        seen.append([each.error() or each.offset() for each in batch])
        if consumed := [each for each in batch if not each.error()]:
            await count(service, consumed)

    await done(write([message(0), event]))
    await done(write([message(0), event]))
    await done(write(messages(1)))
    assert seen == [[0, end], [end], [1]]
    assert counts(service) == once_each(0, 1)


@pytest.mark.usefixtures("replay_disabled")
@pytest.mark.parametrize("is_batch", [False, True])
async def test_deserialized_value_is_restored_for_another_attempt(service, is_batch):
    @service.once(None)
    async def write(polled):
        lines = (polled[0] if is_batch else polled).value["lines"]
        while lines:
            await service.insert(lines.pop())

    consumed = record(0, value={"lines": [1, 2, 3]})
    service.proxy.arm(command="insert", skip=1)
    await done(write([consumed] if is_batch else consumed))
    assert (service.runs, service.stored()) == (2, [1, 2, 3])


async def test_batch_with_an_explicit_key_is_one_call(service):
    @service.once()
    async def write(key, batch):
        await count(service, batch)
        return len(batch)

    assert await done(write("a", messages(0, 1))) == 2
    assert await done(write("a", messages(0, 1))) == 2
    assert await done(write("b", messages(1, 2))) == 2
    assert counts(service) == {0: 1, 1: 2, 2: 1}


def test_in_memory_client_and_deliver_twice_take_batches():
    client = MockClient()
    app = App("batches", client)

    @app.once()
    def write(batch):
        client.shop.c.insert_many([json.loads(each.value()) for each in batch])

    deliver_twice(write, [message(0, {"n": 0}), message(1, {"n": 1})])
    write([message(1, {"n": 1}), message(2, {"n": 2})])
    assert sorted(document["n"] for document in client.shop.c.find()) == [0, 1, 2]


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        (([message(0), None], 1), "also a NoneType"),
        ((messages(0), messages(1)), "first and second all hold Kafka messages"),
        (({"order": 1}, []), "has no idempotency key"),
    ],
)
def test_unclear_batch_is_refused(arguments, problem):
    @App("batches", MockClient()).once()
    def write(first, second):
        raise AssertionError

    with pytest.raises(ConfigurationError, match=problem):
        write(*arguments)


class Model(pydantic.BaseModel):
    id: int


@dataclass
class Plain:
    id: int


class Typed(TypedDict):
    id: int


def annotated_with(annotation):
    def handle(argument):
        pass

    handle.__annotations__ = {"argument": annotation}
    return handle


@pytest.mark.parametrize(
    "annotation",
    [
        Model,
        Plain,
        Typed,
        str,
        list[Model],
        list[dict],
        Model | None,
        dict[str, int],
        Annotated[Model, "x"],
    ],
)
def test_function_that_cannot_get_a_message_is_refused_at_decoration(annotation):
    with pytest.raises(ConfigurationError, match="no parameter for a Kafka message"):
        App("refused").once()(annotated_with(annotation))


@pytest.mark.parametrize(
    "annotation",
    [
        confluent_kafka.Message,
        ConsumerRecord,
        list[ConsumerRecord],
        dict[TopicPartition, list[ConsumerRecord]],
        dict,
        "OnlyForTypeCheckers",
    ],
)
def test_function_that_may_get_a_message_is_accepted(annotation):
    client = MockClient()
    handle = App("accepted", client).once()(annotated_with(annotation))
    assert handle([]) is None


@pytest.mark.parametrize("key", [None, "key"])
async def test_batch_gets_a_poll_share_for_each_message(service, monkeypatch, driven_clock, key):
    monkeypatch.setenv("SAFERETRY_MAX_POLL_INTERVAL_MS", "100000")
    monkeypatch.setenv("SAFERETRY_MAX_POLL_RECORDS", "1000")  # 45 ms for each, and 45 s in reserve
    service.connect()

    @service.once(key)
    async def write(batch, key="a"):
        driven_clock.advance(60)
        await service.insert(1)

    await done(write(messages(*range(500))))
    assert service.stored() == [1]


@pytest.mark.parametrize("same", [None, ("batch",)])
def test_batch_is_not_cut_beside_a_list_of_its_values(same):
    client = MockClient()

    @App("parallel", client).once(same=same, on_failure=print)
    def write(batch, values):
        client.shop.c.insert_many([{"n": 1 / value} for value in values])

    write(messages(1, 2), [1, 2])
    with pytest.raises(KeyReusedError, match="'values' seems to hold data of all of them"):
        write(messages(1, 2, 3), [1, 2, 3])
    with pytest.raises(ZeroDivisionError, match="on_failure was not called"):
        write(messages(4, 5, 6), [4, 0])
    assert client.shop.c.count_documents({}) == 2


def test_batch_is_not_cut_beside_a_dependency_that_reads_it():
    client = MockClient()
    app = App("depends", client)

    def total(message: KafkaMessage):
        pass

    @app.once()
    def summed(message: KafkaMessage, amount=Depends(total)):  # noqa: B008
        client.shop.sums.insert_one({"n": amount})

    @app.once()
    def traced(message: KafkaMessage, request_id=Depends(lambda: None)):  # noqa: B008
        client.shop.c.insert_many([{"n": n} for n in message.body])

    def wrapped(*numbers):
        return StreamMessage(tuple(map(record, numbers)), [*numbers])

    summed(wrapped(1), 1)
    traced(wrapped(1), "first")
    traced(wrapped(1, 2), "second")
    with pytest.raises(KeyReusedError, match="'amount' seems to hold data"):
        summed(wrapped(1, 2), 3)
    assert client.shop.c.count_documents({}) == 2
    with pytest.raises(ConfigurationError, match="no parameter for a Kafka message"):

        @app.once()
        def alone(order: Model, service=Depends(lambda: None)):  # noqa: B008
            pass


def test_replaced_value_is_restored_for_the_parts_of_a_batch():
    client = MockClient()
    failed = []

    @App("replaced", client).once(on_failure=lambda failure: failed.append(failure.key))
    def write(batch):
        for each in batch:
            each.set_value(json.loads(each.value()))
            client.shop.c.insert_one(each.value())

    write([message(0, {"n": 0}), message(1, b"{"), message(2, {"n": 2})])
    assert (failed, client.shop.c.count_documents({})) == (["orders/0/1"], 2)


@pytest.mark.parametrize("value", [{"s": "\ud83d"}, {"a\0": 1}, object()])
@pytest.mark.parametrize("is_batch", [False, True])
def test_any_deserialized_value_is_accepted(value, is_batch):
    client = MockClient()

    @App("deserialized", client).once()
    def write(polled):
        client.shop.c.insert_one({})

    for _ in range(2):
        write([record(0, value=value)] if is_batch else record(0, value=value))
    assert client.shop.c.count_documents({}) == 1


def test_function_gets_the_callers_own_list_if_nothing_is_left_out():
    buffer = messages(0, 1)
    App("buffer", MockClient()).once()(lambda batch: batch.clear())(buffer)
    assert buffer == []


def test_constant_argument_may_be_as_long_as_the_batch():
    client = MockClient()

    @App("constant", client).once()
    def write(batch, fields):
        client.shop.c.insert_many([dict.fromkeys(fields) for _ in batch])

    write(messages(0), ["a", "b"])
    write(messages(0, 1), ["a", "b"])
    assert client.shop.c.count_documents({}) == 2


@pytest.mark.parametrize(
    "summarize",
    [sum, lambda numbers: Decimal(sum(numbers)), lambda numbers: {"ann": sum(numbers)}],
    ids=["int", "Decimal", "dict"],
)
async def test_batch_is_not_cut_beside_a_total_that_same_leaves_out(service, summarize):
    async def keep(failure):
        raise AssertionError

    @service.once(None, same=("batch",), on_failure=service.api.function(keep))
    async def write(batch, total):
        await service.insert(service.runs, total=str(total))
        if 5 in offsets(batch):
            raise HandlerError

    await done(write(messages(1, 2), summarize([1, 2])))
    with pytest.raises(KeyReusedError, match="'total' seems to hold data"):
        await done(write(messages(1, 2, 3), summarize([1, 2, 3])))
    await done(write(messages(1), summarize([1])))
    with pytest.raises(HandlerError, match="on_failure was not called"):
        await done(write(messages(4, 5), summarize([4, 5])))
    assert service.stored("total") == [str(summarize([1, 2]))]


@pytest.mark.parametrize(
    "other",
    [time.time, threading.Lock, lambda: str(time.time_ns()), lambda: 5, lambda: ["a", "b", "c"]],
    ids=["time", "service", "request ID", "constant", "constant list"],
)
def test_batch_is_cut_beside_other_arguments_that_same_leaves_out(other):
    client = MockClient()

    @App("uncompared", client).once(same=("batch",))
    def write(batch, other):
        client.shop.c.insert_many([{"_id": n} for n in offsets(batch)])

    write(messages(1, 2), other())
    write(messages(1, 2, 3), other())
    assert client.shop.c.distinct("_id") == [1, 2, 3]


async def test_record_of_an_earlier_release_is_no_evidence_of_a_total(service):
    @service.once(None, same=("batch",))
    async def write(batch, fee):
        await count(service, batch)

    await done(write(messages(1), 5))
    service.records.update_many({}, {"$unset": {"batch.uncompared": 1, "timestamp": 1}})
    await done(write(messages(1, 2), 5))
    assert counts(service) == once_each(1, 2)


class Numbers(pydantic.BaseModel):
    root: list[int]


@pytest.mark.parametrize("model", [pydantic.RootModel[list[int]], Numbers])
@pytest.mark.parametrize("same", [None, ("message",)])
def test_batch_is_not_cut_beside_a_model_of_its_values(model, same):
    client = MockClient()
    failures = []

    @App("model", client).once(same=same, on_failure=failures.append)
    def write(body, message: KafkaMessage):
        client.shop.c.insert_many([{"n": 1 / number} for number in body.root])

    def deliver(*numbers):
        write(model(root=numbers), StreamMessage(tuple(map(record, numbers)), [*numbers]))

    deliver(1, 2)
    with pytest.raises(KeyReusedError, match="'body' seems to hold data"):
        deliver(1, 2, 3)
    with pytest.raises(ZeroDivisionError, match="on_failure was not called"):
        deliver(4, 0, 5)
    assert (failures, client.shop.c.count_documents({})) == ([], 2)


@pytest.mark.parametrize("same", [None, ()])
@pytest.mark.parametrize("is_batch", [False, True])
async def test_recreated_topic_is_named_whatever_is_compared(service, is_batch, same):
    @service.once(None, same=same)
    async def write(polled):
        await service.insert(service.runs)

    def deliver(value, timestamp):
        consumed = make_message(value, topic="orders", offset=0, timestamp=timestamp)
        return done(write([consumed] if is_batch else consumed))

    await deliver("old", 1)
    await deliver("old", 1)
    with pytest.raises(KeyReusedError, match="another message was processed at") as refusal:
        await deliver("new", 2)
    assert "same=" not in str(refusal.value)
    assert service.runs == 1


@pytest.mark.parametrize("missing", [["timestamp"], ["timestamp", "message"]], ids=["0.4", "0.3"])
async def test_recreated_topic_is_named_for_a_record_of_an_earlier_release(service, missing):
    write = single_form(service)
    await done(write(message(0)))
    service.records.update_many({}, {"$unset": dict.fromkeys(missing, 1)})
    await done(write(message(0)))
    with pytest.raises(KeyReusedError, match="If the topic was recreated") as refusal:
        await done(write(message(0, "recreated")))
    assert "same=" not in str(refusal.value)


@pytest.mark.parametrize("is_batch", [False, True])
async def test_messages_may_be_passed_again_after_the_handler_has_modified_them(service, is_batch):
    @service.once(None)
    async def write(polled, seen):
        document = (polled[0] if is_batch else polled).value
        document["state"] = "new"
        seen.append(1)
        await done(service.db.c.insert_one(document))

    def consumed(number):
        return [record(0, value={"n": number})] if is_batch else record(0, value={"n": number})

    arguments = consumed(1), []
    await done(write(*arguments))
    await done(write(*arguments))
    await done(write(consumed(1), []))
    assert service.stored("n") == [1]
    with pytest.raises(KeyReusedError, match=r"pass same=\(\)"):
        await done(write(consumed(2), []))


def test_empty_poll_may_come_with_other_empty_arguments():
    @App("idle", MockClient()).once()
    def write(tenant, batch, tags):
        raise AssertionError

    assert write("north", [], {}) is None


async def test_batch_whose_records_are_rejected_fails_and_commits_nothing(service):
    service.plain_db.create_collection("saferetry_records", validator={"never": {"$exists": True}})
    seen = []
    with pytest.raises(BulkWriteError):
        await done(batch_form(service, seen)(messages(1, 2)))
    assert (seen, counts(service)) == ([[1, 2]], {})


async def test_record_of_0_3_is_matched_beside_a_parameter_with_a_usual_name(service):
    @deploy(service)
    async def single(event, msg):
        await count(service, [event])

    await done(single(message(0), "text"))
    service.records.update_many({}, {"$unset": {"timestamp": 1, "message": 1}})

    @deploy(service)
    async def write(batch, msg):
        await count(service, batch)

    await done(write(messages(0), "text"))
    assert counts(service) == once_each(0)


def test_dependency_without_a_signature_is_not_taken_for_data_of_the_messages():
    client = MockClient()

    @App("builtin", client).once()
    def write(message: KafkaMessage, cache=Depends(dict)):  # noqa: B008
        client.shop.c.insert_many([{"_id": n} for n in message.body])

    for numbers in ([1], [1, 2]):
        write(StreamMessage(tuple(map(record, numbers)), numbers), {})
    assert client.shop.c.distinct("_id") == [1, 2]


def test_batch_is_cut_beside_a_list_of_services_that_same_leaves_out():
    client = MockClient()

    @App("services", client).once(same=("batch",))
    def write(batch, services):
        client.shop.c.insert_many([{"_id": n} for n in offsets(batch)])

    write(messages(1), [object()] * 4)
    write(messages(1, 2), [object()] * 4)
    assert client.shop.c.distinct("_id") == [1, 2]


def test_decoded_model_is_restored_for_a_rerun_although_it_was_replaced():
    seen = []

    @App("decoded", MockClient()).once(same=(), retry_on=TimeoutError)
    def write(incoming):
        seen.append(incoming.value.root.pop())
        incoming.value = None
        if len(seen) == 1:
            raise TimeoutError

    with stopped_clock():
        write(record(0, value=Numbers(root=[1, 2])))
    assert seen == [2, 2]


async def test_undecoded_message_is_restored_for_a_rerun(service):
    seen = []

    @service.once(None, retry_on=HandlerError)
    async def write(batch):
        (each,) = batch
        seen.append((each.topic(), each.key(), each.value(), list(each.headers())))
        each.headers().clear()
        each.set_topic("other")
        each.set_key(None)
        each.set_value({})
        if len(seen) == 1:
            raise HandlerError

    consumed = confluent_kafka.Message("orders", 0, 0, b"key", b"value", [("name", b"1")])
    await done(write([consumed]))
    assert seen == 2 * [("orders", b"key", b"value", [("name", b"1")])]


class MessageBefore213:
    """Like the message of confluent-kafka 2.12, which has no `set_topic`."""

    def __init__(self):
        self._message = confluent_kafka.Message("orders", 0, 0, b"key", b"value")

    def __getattr__(self, name):
        if name == "set_topic":
            raise AttributeError(name)
        return getattr(self._message, name)


async def test_message_of_an_older_confluent_kafka_is_restored_for_a_rerun(service, monkeypatch):
    seen = []

    @service.once(None, retry_on=HandlerError)
    async def write(batch):
        seen.append(batch[0].value())
        batch[0].set_value({})
        if len(seen) == 1:
            raise HandlerError

    monkeypatch.setattr(confluent_kafka.cimpl, "Message", MessageBefore213)
    await done(write([MessageBefore213()]))
    assert seen == [b"value", b"value"]


async def test_records_of_a_batch_expire_by_the_servers_clock_in_any_time_zone(
    service, monkeypatch, request
):
    request.addfinalizer(time.tzset)
    with monkeypatch.context() as patch:
        patch.setenv("TZ", "EAST-9")
        time.tzset()
        now = service.plain_db.command("ping")["operationTime"].as_datetime().replace(tzinfo=None)
        await done(batch_form(service)(messages(0)))
    stored = service.records.find_one()
    assert timedelta(0) <= stored["created"] - now < timedelta(minutes=10)
    assert stored["expires"] - stored["created"] == timedelta(days=14)


@pytest.mark.usefixtures("without_cycle_collector")
async def test_messages_are_freed_without_the_cycle_collector(service):
    @service.once(None)
    async def write(batch):
        await service.insert(1)

    consumed = record(0)
    reference = weakref.ref(consumed)
    await done(write([consumed]))
    del consumed
    await service.wait_until(lambda: reference() is None)  # the event loop may still hold a step


async def test_models_that_faststream_has_decoded_are_reset_in_place(service):
    class Basket(pydantic.BaseModel):
        lines: list[str]

    @service.once(None, retry_on=TimeoutError)
    async def ship(baskets, message=Depends(raw_message)):  # noqa: B008
        for basket in baskets:
            await service.insert(basket.lines.pop())
        if service.runs == 1:
            raise TimeoutError
        return baskets[0] is first

    first, second = Basket(lines=["book", "pen"]), Basket(lines=["lamp"])
    assert await done(ship([first, second], StreamMessage((record(1), record(2)), [])))
    assert service.stored() == ["lamp", "pen"]
    assert first.lines == ["book"]


def raw_message(message: KafkaMessage):
    return message
