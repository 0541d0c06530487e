"""`MongoClient.bulk_write` in a handler has the guarantees of a collection's bulk write."""

import functools
from typing import Any

import pytest
from pymongo import DeleteOne, InsertOne, UpdateOne
from pymongo.errors import ClientBulkWriteException, DuplicateKeyError, InvalidOperation

from saferetry._engine.transaction.replay.log import StatementLog
from tests.support import fail_command
from tests.support.driving import Work, done
from tests.support.faults import allow_unfired


@pytest.fixture
def namespace(service) -> str:
    service.plain_db.c.insert_one({"_id": 1, "n": 0})
    return f"{service.plain_db.name}.c"


def refused_before_8_0(test: Work) -> Work:
    """On an older server, expect the driver's refusal instead."""

    @functools.wraps(test)
    async def run(service: Any, **fixtures: Any) -> None:
        if service.plain_db.client.server_info()["versionArray"] >= [8]:
            await test(service, **fixtures)
        else:
            with pytest.raises(InvalidOperation, match=r"8\.0"):
                await test(service, **fixtures)
            allow_unfired()

    return run


@refused_before_8_0
async def test_lone_delete_is_committed(service, namespace):
    @service.once()
    async def handle(key: str) -> None:
        await done(service.client.bulk_write([DeleteOne({}, namespace=namespace)]))

    await done(handle("k"))
    assert service.stored() == []


@refused_before_8_0
async def test_lost_replies_and_conflicts_are_retried_without_a_rerun(service, namespace):
    @service.once()
    async def handle(key: int) -> None:
        await done(
            service.client.bulk_write([UpdateOne({}, {"$inc": {"n": 1}}, namespace=namespace)])
        )

    service.proxy.arm(command="bulkWrite", times=2)
    for start in range(0, 12, 4):
        await service.call_concurrently(handle, *range(start, start + 4))
    assert service.stored("n") == [12]
    assert service.runs == 12


@pytest.mark.parametrize(("ordered", "inserted"), [(True, [0]), (False, [0, 2])])
@refused_before_8_0
async def test_caught_duplicate_keeps_the_other_members(service, namespace, ordered, inserted):
    @service.once()
    async def handle(key: str) -> None:
        models = [InsertOne({"_id": n}, namespace=namespace) for n in range(3)]
        with pytest.raises(ClientBulkWriteException) as caught:
            await done(service.client.bulk_write(models, ordered=ordered, verbose_results=True))
        details = caught.value.details
        assert [(error["idx"], error["code"]) for error in details["writeErrors"]] == [(1, 11000)]
        assert list(details["insertResults"]) == inserted

    await done(handle("k"))
    assert service.stored() == sorted([1, *inserted])
    assert service.runs == 1


@refused_before_8_0
async def test_replayed_upsert_keeps_its_generated_id(service, namespace):
    @service.once()
    async def handle(key: str) -> Any:
        upsert = UpdateOne({"n": 6}, {"$inc": {"n": 1}}, upsert=True, namespace=namespace)
        assert not (await done(service.client.bulk_write([upsert]))).has_verbose_results
        document = await done(service.db.c.find_one({"n": 7}))
        with pytest.raises(DuplicateKeyError):
            await service.insert(1)
        return document

    assert await done(handle("k")) == service.plain_db.c.find_one({"n": 7})
    assert service.runs == 1


@refused_before_8_0
async def test_rejected_command_raises_the_drivers_exception(service, namespace):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(2)
        with pytest.raises(ClientBulkWriteException) as caught:
            await done(service.client.bulk_write([DeleteOne({}, namespace=namespace)]))
        assert caught.value.details["error"].code == 2

    with fail_command(
        service.plain_db.client, app_name=service.app.name, commands=["bulkWrite"], errorCode=2
    ):
        await done(handle("k"))
    assert service.stored() == [1, 2]


@refused_before_8_0
async def test_results_beyond_one_batch_survive_a_lost_reply(service, namespace, monkeypatch):
    on_command = StatementLog.on_command

    def with_small_batches(log: StatementLog, command: dict[str, Any]) -> None:
        if "bulkWrite" in command:
            command["cursor"] = {"batchSize": 1}  # otherwise it takes 16 MB of results
        on_command(log, command)

    @service.once()
    async def handle(key: str) -> int:
        models = [UpdateOne({}, {"$inc": {"n": 1}}, namespace=namespace)] * 3
        result = await done(service.client.bulk_write(models, verbose_results=True))
        return len(result.update_results)

    monkeypatch.setattr(StatementLog, "on_command", with_small_batches)
    service.proxy.arm(command="getMore")
    assert await done(handle("k")) == 3
    assert service.proxy.hits == 1
    assert service.stored("n") == [3]


@refused_before_8_0
async def test_calls_take_turns_at_a_contended_document(service, namespace):
    @service.once()
    async def handle(key: int) -> None:
        update = UpdateOne({"_id": 1}, {"$inc": {"n": 1}}, namespace=namespace)
        insert = InsertOne({"_id": key}, namespace=f"{namespace}2")
        await done(service.client.bulk_write([insert, update], ordered=bool(key % 2)))

    async def work(worker: int) -> None:
        for number in range(1, 9):
            await done(handle(10 * worker + number))

    await done(handle(0))
    await service.api.run_concurrently(work, 12)
    assert service.stored("n") == [97]
    assert len(service.stored(collection="c2")) == 97
    assert sum("startTransaction" in command for command in service.log.commands()) <= 1.5 * 97
