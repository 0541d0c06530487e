"""A call can be followed from the log to the profiler."""

import logging
import re

import pytest
from pymongo.errors import ServerSelectionTimeoutError

from tests.support import fail_command
from tests.support.driving import done
from tests.support.faults import allow_unfired

RETRYABLE = {"errorCode": 9001, "errorLabels": ["RetryableWriteError"]}


@pytest.fixture(autouse=True)
def warn_at_once(monkeypatch):
    monkeypatch.setattr("saferetry._client.retry.retry_log._WARN_AFTER", 0)


def warnings_in(caplog) -> list[str]:
    return [record.message for record in caplog.records if record.levelno == logging.WARNING]


@pytest.mark.parametrize(
    ("command", "fault", "error", "namespace"),
    [
        ("insert", {"errorCode": 112}, "112 WriteConflict", "{}.c"),
        ("find", RETRYABLE, "9001 SocketException", "{}.saferetry_records"),
        ("commitTransaction", RETRYABLE, "9001 SocketException", "admin.$cmd"),
    ],
)
async def test_retrying_call_warns_once_with_the_comment_of_its_statements(
    service, caplog, command, fault, error, namespace
):
    @service.once(name="pay")
    async def handle(key: str) -> None:
        await service.insert(key)

    database = service.plain_db
    database.command("profile", 2)
    with fail_command(
        database.client, app_name=service.app.name, commands=[command], times=4, **fault
    ):
        await done(handle("secret"))
    database.command("profile", 0)
    [warning] = warnings_in(caplog)
    assert error in warning
    assert namespace.format(database.name) in warning
    assert "attempt 1" in warning
    assert "secret" not in warning
    [comment] = re.findall(rf"saferetry:{service.app.name}:pay:[0-9a-f]{{16}}", warning)
    assert database.system.profile.find_one({"command.comment": comment})


async def test_operation_outside_a_handler_logs_its_namespace(store, caplog):
    caplog.set_level(logging.INFO, "saferetry")
    with store.fail("insert", times=2, **RETRYABLE):
        await done(store.orders().insert_one({}))
    assert len(warnings_in(caplog)) == 1
    expected = f"9001 SocketException (shop.{store.name}, attempt 1)"
    assert [expected in message for message in caplog.messages] == [True, True]


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("is_decorated", [False, True])
async def test_warning_comes_during_server_selection(service, caplog, monkeypatch, is_decorated):
    def end_outage(record) -> bool:
        if "still retrying" in record.msg:
            service.proxy.recover()
        return True

    async def handle(key: str) -> None:
        await service.insert(key)

    monkeypatch.setattr(caplog.handler, "filter", end_outage)
    service.proxy.arm(mode="silent")
    service.connect(
        connectTimeoutMS=1_000, serverSelectionTimeoutMS=30_000, handler_retry_ms=20_000
    )
    await done((service.once()(handle) if is_decorated else handle)("k"))
    warning = warnings_in(caplog)[0]
    assert "ServerSelectionTimeoutError" in warning
    assert (service.app.name if is_decorated else f"{service.db.name}.c") in warning


@pytest.mark.deadline_may_pass_first
async def test_server_selection_still_ends_with_its_configured_timeout(service, monkeypatch):
    monkeypatch.setattr("saferetry._client.driver.hooks._SLICE", 0.1)
    service.proxy.arm(mode="silent")
    service.connect(serverSelectionTimeoutMS=1_000)
    with pytest.raises(ServerSelectionTimeoutError, match=r"Timeout: 1\.0s"):
        await service.insert("k")
    service.proxy.recover()


async def test_selection_that_fails_at_once_is_not_repeated(service, monkeypatch):
    """PyMongo's own tests make it fail like this, as may an application's."""
    selections = []

    def refuse(*_args, **_options):
        selections.append(1)
        raise ServerSelectionTimeoutError("no primary")

    service.proxy.arm(mode="silent")
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "0")
    service.connect(serverSelectionTimeoutMS=5_000)
    monkeypatch.setattr("saferetry._client.driver.hooks._SLICE", 2)
    monkeypatch.setattr(service.client._topology, "select_server", refuse)
    with pytest.raises(ServerSelectionTimeoutError, match="no primary"):
        await service.insert("k")
    monkeypatch.undo()
    service.proxy.recover()
    assert len(selections) == 1
    allow_unfired()  # the call ends before it needs a server
