"""Read concern, URI options and user-defined timeouts in a handler's transaction."""

from typing import Any

import pymongo
import pytest
from pymongo.errors import ExecutionTimeout, PyMongoError

from tests.support.driving import done
from tests.support.handlers import counting_handler


async def test_local_read_concern_is_used_to_see_all_acknowledged_writes(service):
    """With "snapshot", 7 of 2,400 calls missed another client's write; with "local", none did."""
    await done(counting_handler(service)("k"))
    assert service.log.commands("insert")[0]["readConcern"]["level"] == "local"


URI_OPTIONS: list[dict[str, Any]] = [
    {"w": "majority"},
    {"w": 0},
    {"readPreference": "secondaryPreferred"},
    {"readConcernLevel": "majority"},
    {"retryWrites": "false"},
    {"timeoutMS": 10_000},
]


@pytest.mark.parametrize("options", URI_OPTIONS, ids=str)
async def test_lost_cursor_batch_is_recovered_under_various_uri_options(service, options):
    service.plain_db.source.insert_many([{"_id": number} for number in range(3)])
    service.connect(**options)

    @service.once()
    async def handle(key: str) -> int:
        found = await done(service.db.source.find(batch_size=2).to_list())
        await done(service.db.c.insert_many(found))
        await done(service.db.c.update_many({}, {"$inc": {"n": 1}}))
        await done(service.db.c.delete_one({"_id": 0}))
        return int(await done(service.db.c.count_documents({"n": 1})))

    service.proxy.arm(command="getMore")
    assert await done(handle("k")) == 2
    assert service.proxy.hits == 1
    assert service.stored("n") == [1, 1]


async def test_max_time_ms_on_a_read_behaves_as_outside_a_transaction(service):
    service.plain_db.c.insert_many([{"_id": number} for number in range(20)])

    @service.once()
    async def handle(key: str) -> str:
        await service.insert("first")
        with pytest.raises(ExecutionTimeout):
            await done(service.db.c.find_one({"$where": "sleep(20)||false"}, max_time_ms=20))
        return "no answer"

    assert await done(handle("k")) == "no answer"
    assert service.runs == 1
    assert "first" in service.stored()


async def test_pymongo_timeout_limits_the_whole_call(service, driven_clock):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(1)
        await done(service.sleep(0.2))
        await service.insert(2)

    with pymongo.timeout(0.1), pytest.raises(PyMongoError):
        await done(handle("k"))
    assert service.runs <= 1
    assert sum(driven_clock.waits) < 2
    assert service.stored() == []


async def test_count_documents_gets_the_same_max_time_ms_as_outside_also_in_a_replay(service):
    service.connect(socketTimeoutMS=20_000)

    @service.once()
    async def handle(key: str) -> None:
        await done(service.db.c.count_documents({}))
        await done(service.db.c.aggregate([]))
        await service.insert(key)

    await done(service.db.c.count_documents({}))
    service.proxy.arm(command="insert")
    await done(handle("k"))
    limits = [command.get("maxTimeMS") for command in service.log.commands("aggregate")]
    assert limits == [19_000, 19_000, None, 19_000, None]
