"""Commits that are aborted, rejected or delayed, or whose outcome is unknown."""

from contextlib import ExitStack, nullcontext

import bson
import pytest
from pymongo.errors import OperationFailure

from tests.support import fail_command
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.handlers import counting_handler

pytestmark = pytest.mark.both_runners


async def test_transaction_killed_at_commit_is_replayed(service, admin):
    def end() -> None:
        admin.admin.command("killSessions", [service.log.commands("insert")[-1]["lsid"]])

    handle = counting_handler(service)
    await done(handle("first"))
    service.proxy.arm(command="commitTransaction", mode="delay", on_hit=end)
    assert await done(handle("k")) == "did k"
    assert service.stored("n", "totals") == [2]
    assert service.runs == 2


@pytest.mark.usefixtures("driven_clock")
async def test_commit_succeeds_although_its_replies_are_lost_beyond_the_budget(
    service, monkeypatch
):
    service.connect(handler_retry_ms=100)
    handle = counting_handler(service)
    await done(handle("first"))
    shorten_backoff(monkeypatch, 0.1, "TRANSACTION")  # one wait uses up the budget
    service.proxy.arm(command="commitTransaction", times=5)
    assert await done(handle("k")) == "did k"


@pytest.mark.parametrize("command", ["update", "commitTransaction"])
async def test_each_retry_after_a_lost_reply_follows_a_pause(
    service, driven_clock, monkeypatch, command
):
    handle = counting_handler(service)
    await done(handle("first"))
    shorten_backoff(monkeypatch, 0.25, "TRANSACTION")
    service.proxy.arm(command=command, times=4)
    assert await done(handle("k")) == "did k"
    # The driver itself sends each commit twice.
    assert driven_clock.waits == [0.25] * (4 if command == "update" else 2)


async def test_rejected_commit_raises(service):
    handle = counting_handler(service)
    await done(handle("first"))
    no_space = fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["commitTransaction"],
        errorCode=14031,
    )
    with no_space, pytest.raises(OperationFailure):
        await done(handle("k"))
    assert (service.runs, service.stored("n", "totals")) == (2, [1])
    assert await done(handle("k")) == "did k"


async def test_transient_authentication_failure_at_commit_is_retried(service, login):
    service.client_options.update(login, authSource="admin")
    service.connect()
    handle = counting_handler(service)
    await done(handle("first"))
    with ExitStack() as stack:
        logins = ["saslStart", "saslContinue"]
        refused = fail_command(
            service.plain_db.client,
            app_name=service.app.name,
            commands=logins,
            times=1,
            errorCode=18,
        )
        service.proxy.arm(
            command="commitTransaction", mode="cut", on_hit=lambda: stack.enter_context(refused)
        )
        assert await done(handle("k")) == "did k"
    assert service.stored("n", "totals") == [2]


async def test_write_concern_timeout_duplicates_no_write(service):
    handle = counting_handler(service)
    await done(handle("first"))
    late = {
        "code": 64,
        "errmsg": "waiting for replication timed out",
        "errInfo": {"wtimeout": True},
    }
    for number, command in enumerate(["commitTransaction", "update"]):
        with fail_command(
            service.plain_db.client,
            app_name=service.app.name,
            commands=[command],
            times=1,
            writeConcernError=late,
        ):
            await done(handle(command))
        assert service.stored("n", "totals") == [2 + number]
        assert service.runs == 2 + number


async def test_unconfirmed_write_concern_of_the_client_is_reported(service, driven_clock):
    """The driver retries a commit with majority, so its success says nothing about `w=2`."""
    handle = counting_handler(service)
    await done(handle("first"))
    service.connect(w=2)
    w_2 = bson.encode({"w": 2})[4:-1]
    service.proxy.arm(
        w_2, "cut", times=9, command="commitTransaction", on_hit=lambda: driven_clock.advance(20)
    )
    with pytest.raises(OperationFailure, match="interrupted repeatedly") as caught:
        await done(handle("k"))
    assert "majority-committed" in caught.value.__notes__[0]
    assert service.proxy.hits == 2
    assert await done(handle("k")) == "did k"
    assert service.stored("n", "totals") == [2]


@pytest.mark.parametrize("can_create", [True, False])
async def test_commit_that_needs_a_collection_tolerates_only_that_it_exists(
    service, admin, monkeypatch, can_create
):
    """A commit across shards is rejected like this if the transaction has created a collection."""
    monkeypatch.setattr("saferetry._engine.transaction.replay.log.is_from_mongos", lambda _: True)
    service.plain_db.create_collection("c", validator={"key": {"$type": "string"}})
    handle = counting_handler(service)
    await done(handle("first"))
    rejected = fail_command(
        admin,
        app_name=service.app.name,
        commands=["commitTransaction", "create"],
        times=1 if can_create else 2,
        errorCode=263,
    )
    with rejected, nullcontext() if can_create else pytest.raises(OperationFailure):
        await done(handle("k"))
    assert "create" in [event.command_name for event in service.log.failures]
    assert (service.runs, service.stored("n", "totals")) == (2, [1 + can_create])
