"""Through mongos, a handler sees a write error only once its cause is durable."""

from contextlib import ExitStack, suppress

import pytest
from pymongo.errors import DuplicateKeyError

from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError


async def test_insert_succeeds_if_its_duplicate_vanishes_before_it_is_durable(service, shard):
    shard("c")
    service.plain_db.c.insert_one({"_id": 1, "k": 200, "by": "other"})

    @service.once()
    async def handle(key):
        with suppress(DuplicateKeyError):
            await service.insert(1, k=200, by="handler")

    def roll_back():
        service.plain_db.c.delete_one({"_id": 1})

    service.proxy.arm(b"linearizable", mode="delay", on_hit=roll_back)
    await done(handle("k"))
    assert service.stored("by") == ["handler"]


@pytest.mark.parametrize(("code", "runs"), [(13, 1), (50, 2)], ids=["may not read", "timeout"])
async def test_failed_check_of_a_failure_causes_a_rerun_unless_reading_is_forbidden(
    service, admin, code, runs
):
    service.plain_db.create_collection("c")
    rejection = fail_command(
        admin, app_name=service.app.name, commands=["find"], times=1, errorCode=code
    )

    @service.once()
    async def handle(key):
        await service.insert(1)
        raise HandlerError

    with ExitStack() as stack, pytest.raises(HandlerError):
        service.proxy.arm(b"linearizable", "delay", on_hit=lambda: stack.enter_context(rejection))
        await done(handle("k"))
    assert (service.runs, service.stored()) == (runs, [])
