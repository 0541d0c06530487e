"""Operations in a handler that run outside its transaction."""

import threading
from contextlib import suppress
from typing import Any

import gridfs
import pytest
from pymongo.errors import OperationFailure
from pymongo.monitoring import CommandListener

from saferetry import MongoClient
from tests.support import fail_command
from tests.support.driving import done
from tests.support.service import sync_only

pytestmark = pytest.mark.both_runners


@pytest.mark.parametrize("is_first", [True, False])
async def test_indexes_are_created_outside_the_transaction_and_survive_an_abort(service, is_first):
    """An ODM creates a model's indexes on first use, and only once per process."""

    @service.once()
    async def handle(key: str) -> None:
        if not is_first:
            await service.insert("before")
        await done(service.db.c.create_index("x", unique=True))
        kind: Any = gridfs.AsyncGridFS if service.api.is_async else gridfs.GridFS
        # GridFS creates its indexes with the first file.
        await done(kind(service.db).put(b"text", _id=key))
        await service.insert("after", x=key)
        if key == "bad":
            raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011 - raised by the handler
        await done(handle("bad"))
    assert "x_1" in service.plain_db.c.index_information()
    assert service.stored() == service.stored(collection="fs.files") == []
    await done(handle("good"))
    assert service.runs == 2
    assert service.stored() == ["after"] + ["before"] * (not is_first)
    assert gridfs.GridFS(service.plain_db).get("good").read() == b"text"


async def test_transient_error_in_index_creation_is_retried(service):
    @service.once()
    async def handle(key: str) -> None:
        try:
            await done(service.db.c.create_index(key))
        except OperationFailure as exc:
            # ODMs wrap errors like this.
            raise RuntimeError from exc
        await service.insert(key)

    await done(handle("first"))
    with fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["createIndexes"],
        times=1,
        errorCode=365,
    ):
        await done(handle("k"))
    assert service.stored() == ["first", "k"]


@pytest.mark.usefixtures("driven_clock")
async def test_index_creation_with_constantly_changing_reads_does_not_retry_forever(service):
    service.connect(handler_retry_ms=50)

    def change() -> None:
        update = service.plain_db.c.update_one
        arguments = ({"_id": 1}, {"$inc": {"n": 1}}, True)
        # A new thread runs outside the transaction.
        other = threading.Thread(target=update, args=arguments)
        other.start()
        other.join()

    @service.once()
    async def handle(key: str) -> None:
        change()
        await done(service.db.c.find_one())
        change()
        await service.insert(key, "others")
        await done(service.db.others.create_index("n"))
        await service.insert("last", "others")

    with pytest.raises(OperationFailure):
        await done(handle("k"))


async def test_write_to_another_cluster_runs_outside_the_transaction(service, standalone):
    other = service.api.client(standalone.uri)[service.plain_db.name]

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(1)
        await done(other.log.insert_one({"_id": key}))
        assert await done(other.log.find_one({"_id": key}))

    await done(handle("k"))
    assert service.stored() == [1]


@sync_only
async def test_drivers_internal_reads_run_outside_the_transaction(service):
    # The driver reads encryption keys like this, using an internal client.
    class ReadsKeys(CommandListener):
        def started(self, event: Any) -> None:
            if event.command_name == "find":
                finds.append(event)
                keys.append(service.plain_db.keys.find_one())

        def succeeded(self, event: Any) -> None: ...

        def failed(self, event: Any) -> None: ...

    finds: list[Any] = []
    keys: list[Any] = []
    with MongoClient[dict[str, Any]](
        service.proxy.uri(service.plain_db.name), event_listeners=[ReadsKeys()]
    ) as service.app.client:
        service.app.once(key="key")(
            lambda key: service.app.client[service.plain_db.name].c.find_one({"_id": key})
        )("k")
    # Two lookups of the idempotency record, and the handler's own read. A retry adds more.
    assert len(keys) == len(finds) >= 3


async def test_forbidden_index_creation_fails_the_call_even_if_caught(service, admin):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        with suppress(OperationFailure):
            await done(service.db.c.create_index(key, unique=True, sparse=True))

    await done(handle("first"))
    forbidden = fail_command(
        admin, app_name=service.app.name, commands=["createIndexes"], errorCode=13
    )
    with forbidden, pytest.raises(OperationFailure) as caught:
        await done(handle("k"))
    assert (caught.value.code, service.stored()) == (13, ["first"])
