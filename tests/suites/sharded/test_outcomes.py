"""A shard that is unavailable or late does not make a call fail."""

import pytest

from saferetry import events
from tests.handlers.idempotency.fallback import once_with_fallback
from tests.support import failpoint
from tests.support.driving import done
from tests.support.handlers import HandlerError


@pytest.mark.parametrize("is_bulk", [False, True])
async def test_shard_without_a_primary_is_waited_for(service, cluster, shard, is_bulk):
    shard()

    @once_with_fallback(service)
    async def handle(key: str) -> str:
        await done(service.db.c.insert_many([{"k": 100}]) if is_bulk else service.insert(1, k=100))
        return "done"

    no_primary = {
        "failCommands": ["insert"],
        "namespace": f"{service.db.name}.c",
        "failInternalCommands": True,
        "errorCode": 133,
    }
    with failpoint(cluster.shard_admins["b"], "failCommand", no_primary, times=2):
        assert await done(handle("k")) == "done"
    assert service.stored("k") == [100]


async def test_duplicate_call_waits_for_the_commit_to_reach_the_record(service, cluster, shard):
    shard()
    stock = service.plain_db.c
    stock.insert_one({"k": 100, "left": 1})
    emitted: list[events.Event] = []

    @service.once()
    async def buy(key: str) -> str:
        sale = service.db.c.update_one({"k": 100, "left": 1}, {"$inc": {"left": -1}})
        if not (await done(sale)).matched_count:
            raise HandlerError("sold out")
        return "bought"

    async def act(role: int) -> None:
        if role == 2:  # beside the two callers
            try:
                await service.wait_until(has_looked)
            finally:
                release()
            return
        if role == 1:
            await service.wait_until(lambda: stock.find_one({"k": 100, "left": 0}))
        assert await done(buy("k")) == "bought"

    def has_looked() -> bool:
        is_waiting = {
            "ns": f"{service.db.name}.saferetry_records",
            "prepareReadConflicts": {"$gt": 0},
        }
        waiting = cluster.shard_admins["a"].admin.command("currentOp", **is_waiting)["inprog"]
        return bool(waiting) or any(event.kind == "failed" for event in emitted)

    stop = events.listen(emitted.append)
    try:
        with failpoint(cluster.shard_admins["a"], "hangBeforeCommitingTxn", {}) as release:
            await service.api.run_concurrently(act, 3)
    finally:
        stop()
    assert [event.kind for event in emitted].count("done") == 2
