"""Network errors and transient server errors in a transaction are retried within the budget."""

from typing import Any

import gridfs
import pymongo
import pytest
from pymongo.errors import AutoReconnect, NetworkTimeout, OperationFailure

from saferetry import Failure
from tests.support import PATIENCE, fail_command
from tests.support.driving import done
from tests.support.handlers import COMMANDS_PER_CALL, counting_handler


async def test_writes_take_effect_once_whichever_reply_is_lost(service):
    handle = counting_handler(service)
    await done(handle("first"))
    for lost in range(COMMANDS_PER_CALL):
        service.proxy.arm(skip=lost, times=2)
        assert await done(handle(str(lost))) == f"did {lost}"
        assert service.proxy.hits
    assert service.stored("n", "totals") == [COMMANDS_PER_CALL + 1]
    assert len(service.stored()) == 2 * (COMMANDS_PER_CALL + 1)


async def test_gridfs_file_is_written_completely_and_once(service):
    bucket = gridfs.GridFS(service.plain_db)
    # The first file creates the bucket's indexes.
    bucket.put(b"the first one", filename="first")

    @service.once()
    async def handle(key: str) -> None:
        files: Any = (
            gridfs.AsyncGridFS(service.db) if service.api.is_async else gridfs.GridFS(service.db)
        )
        await done(files.put(b"x" * 600_000, filename=key))

    service.proxy.arm(command="insert", skip=1)
    await done(handle("k"))
    assert service.proxy.hits == 1
    assert bucket.get_last_version("k").read() == b"x" * 600_000
    assert len(service.stored(collection="fs.files")) == 2
    assert len(service.stored(collection="fs.chunks")) == 4


TRANSIENT_CODES = [
    24, 50, 91, 112, 117, 189, 251, 365, 433, 449, 450, 462, 509,
    10107, 11600, 11601, 11602, 13435, 13436, 50911,
]  # fmt: skip


async def unexpected_failure(failure: Failure) -> None:
    raise AssertionError(failure)


@pytest.mark.parametrize("code", TRANSIENT_CODES)
async def test_transient_error_is_retried_without_calling_on_failure(service, code):
    @service.once(on_failure=service.api.function(unexpected_failure))
    async def handle(key: str) -> None:
        if key == "second":
            await service.insert(1)
        await done(service.db.c.update_one({"_id": 2}, {"$inc": {"n": 1}}, upsert=True))

    # The key says which statement of the transaction fails.
    for key in ("first", "second"):
        with fail_command(
            service.plain_db.client,
            app_name=service.app.name,
            commands=["update"],
            times=1,
            errorCode=code,
        ):
            await done(handle(key))
    assert service.stored("n") == [2, None]


async def test_atlas_authentication_code_is_permanent_for_a_statement(service):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)

    await done(handle("first"))
    # Atlas also uses code 8000 for an exceeded quota.
    with fail_command(
        service.plain_db.client, app_name=service.app.name, commands=["insert"], errorCode=8000
    ):
        service.log.clear()
        with pytest.raises(OperationFailure):
            await done(handle("k"))
    assert service.log.names().count("insert") == 1


@pytest.mark.usefixtures("replay_disabled")
@pytest.mark.parametrize(
    ("caught", "calls"), [(AutoReconnect, 6), (Exception, 6), (BaseException, 8)]
)
async def test_handlers_own_retry_loop_terminates(service, caught, calls):
    called = []

    @service.once()
    async def handle(key: str) -> None:
        for number in range(3):
            while True:
                called.append(number)
                try:
                    await service.insert(number)
                    break
                except caught:
                    pass

    service.proxy.arm(command="insert", skip=1)
    await done(handle("k"))
    assert service.stored() == [0, 1, 2]
    # After the lost reply, the next operation interrupts the handler, unless the handler also
    # catches BaseException.
    assert len(called) == calls


@pytest.mark.usefixtures("patient_handshakes")
async def test_lasting_outage_raises_the_drivers_error(service):
    handle = counting_handler(service)
    await done(handle("first"))  # creating the collections can outlast the short timeouts
    service.connect(handler_retry_ms=300, socketTimeoutMS=100, serverSelectionTimeoutMS=100)
    with pymongo.timeout(PATIENCE):
        await done(handle("first"))
    for last in (0, 2):
        service.proxy.arm(mode="drop_reply", skip=last, times=1_000)
        with pytest.raises(NetworkTimeout):
            await done(handle("k"))
    service.proxy.arm(times=0)
    service.connect()
    await done(handle("k"))
    assert service.stored("n", "totals") == [2]
