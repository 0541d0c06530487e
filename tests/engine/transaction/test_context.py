"""How a handler's context propagates to threads, forked processes and the caller."""

import os
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar, copy_context

import pytest

from tests.support.driving import done
from tests.support.service import sync_only


@sync_only
async def test_threads_with_a_copied_context_join_the_transaction(service):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert("first")
        with ThreadPoolExecutor(4) as pool:
            for number in range(8):
                pool.submit(copy_context().run, service.db.c.insert_one, {"number": number})
        await service.insert("last")

    service.proxy.arm(b"last")
    handle("k")
    assert service.runs == 1
    assert len(service.stored()) == 10


@sync_only
@pytest.mark.filterwarnings(
    "ignore:MongoClient opened before fork", "ignore:This process .* is multi-threaded"
)
async def test_forked_child_runs_outside_the_transaction(service):
    @service.app.once(key="key")
    def handle(key: str) -> None:
        service.db.c.insert_one({"_id": "parent"})
        child = os.fork()
        if not child:
            try:
                service.db.c.insert_one({"_id": "child"})
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011 - raised by the handler
        handle("k")
    assert service.stored() == ["child"]


async def test_context_variable_set_by_a_handler_is_visible_to_the_caller(service):
    user: ContextVar[str] = ContextVar("user", default="nobody")

    @service.once()
    async def log_in(key: str) -> None:
        await service.insert(key)
        user.set(key)

    await done(log_in("ann"))
    assert user.get() == "ann"
    await service.insert("outside")
    assert service.stored() == ["ann", "outside"]
