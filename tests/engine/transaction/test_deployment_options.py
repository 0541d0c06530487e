"""Stronger concerns, the strict Stable API and overload in a handler's transaction."""

import pytest
from pymongo.errors import OperationFailure, WriteConcernError
from pymongo.server_api import ServerApi

from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError, counting_handler


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        ("available", "local"),
        ("majority", "majority"),
        ("linearizable", "majority"),
        ("snapshot", "snapshot"),
    ],
)
async def test_stronger_read_concern_is_kept(service, given, sent):
    service.connect(readConcernLevel=given)
    await done(counting_handler(service)("k"))
    assert service.log.commands("insert")[0]["readConcern"]["level"] == sent
    assert service.stored("n", "totals") == [1]


async def test_commit_waits_for_the_majority_and_for_the_clients_write_concern(service):
    handle = counting_handler(service)
    await done(handle("first"))
    service.connect(w=3, journal="true")
    service.log.clear()
    with pytest.raises(WriteConcernError) as caught:  # this replica set has one member
        await done(handle("k"))
    concerns = [command["writeConcern"] for command in service.log.commands("commitTransaction")]
    assert [(each["w"], each["j"]) for each in concerns] == [("majority", True), (3, True)]
    assert "majority-committed" in caught.value.__notes__[0]
    assert await done(handle("k")) == "did k"
    assert service.stored("n", "totals") == [2]


async def test_commit_that_waits_for_replication_is_retried_alone(service, admin):
    handle = counting_handler(service)
    await done(handle("first"))
    service.log.clear()
    lag = {"code": 64, "errmsg": "waiting for replication timed out", "errInfo": {"wtimeout": True}}
    with fail_command(
        admin,
        app_name=service.app.name,
        commands=["commitTransaction"],
        times=3,
        writeConcernError=lag,
    ):
        assert await done(handle("k")) == "did k"
    assert service.log.names()[-4:] == ["commitTransaction"] * 4
    assert service.log.sends("update") == 1


@pytest.mark.usefixtures("patient_aborts")
async def test_strict_stable_api_allows_an_index_after_a_write_and_an_abort(service):
    service.client_options["server_api"] = ServerApi("1", strict=True)
    service.connect()

    @service.once()
    async def handle(key):
        await service.insert(key)
        await done(service.db.c.create_index("n"))
        await service.insert(f"after {key}")
        if key == "bad":
            raise HandlerError

    await done(handle("good"))
    with pytest.raises(HandlerError):
        await done(handle("bad"))
    assert service.stored() == ["after good", "good"]
    assert "n_1" in service.plain_db.c.index_information()
    assert service.log.sends("killSessions") == 0


async def test_overloaded_server_gets_only_the_drivers_own_retries(service, admin):
    service.connect(handler_retry_ms=3_000)
    handle = counting_handler(service)
    labels = ["RetryableError", "SystemOverloadedError"]
    overload = fail_command(
        admin, app_name=service.app.name, commands=["update"], errorCode=462, errorLabels=labels
    )
    with overload, pytest.raises(OperationFailure):
        await done(handle("k"))
    assert service.log.sends("update") == 3
    assert service.stored() == []
