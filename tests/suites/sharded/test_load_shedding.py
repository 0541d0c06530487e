"""The checks before a resend keep their answers while an overloaded server rejects commands."""

from contextlib import ExitStack

import pytest
from pymongo import UpdateOne

from tests.support import CommandLog, Fault
from tests.support.driving import done
from tests.support.failpoints import fail_command
from tests.support.store import short_backoff

__all__ = ["short_backoff"]

# The first changes nothing, so a resend that misjudges the history ends at 5.
REQUESTS = [UpdateOne({"k": 1}, {"$set": {"n": n}}, upsert=True) for n in (5, 7)]
LABELS = ["RetryableError", "RetryableWriteError", "SystemOverloadedError"]
OVERLOAD = {"errorCode": 462, "errorLabels": LABELS}


@pytest.fixture
def checks(admin):
    """The commands between the lookup of the first copy and the resend."""
    for_upserts = ["explain"] if admin.server_info()["versionArray"] >= [7, 1] else []
    return [*for_upserts, "explain", "update", "explain"]


@pytest.fixture
def write_with_faults(cluster, service, shard, login):
    """A function that writes, and returns its commands. It takes the fault of each by number."""
    shard("c")
    service.plain_db.c.insert_one({"k": 1, "n": 5})

    async def write(fault_of):
        class Listener(CommandLog):
            def started(self, event):
                if event.command_name.startswith("sasl"):
                    return
                if fault := fault_of(self.sends()):
                    target = {"app_name": service.app.name, "commands": [event.command_name]}
                    stack.enter_context(fail_command(cluster.admin, times=1, **target, **fault))
                super().started(event)

        log = Listener()
        client = service.api.client(service.proxy.uri(appName=service.app.name), log, **login)
        with ExitStack() as stack:
            await done(client[service.plain_db.name].c.bulk_write(REQUESTS))
        assert service.stored("n") == [7]
        return log.names()

    return write


async def test_each_check_is_answered_once_while_every_other_command_is_rejected(
    service, write_with_faults, checks
):
    service.proxy.arm(command="update")
    names = await write_with_faults(lambda number: OVERLOAD if number % 2 else None)
    needed = ["aggregate", *checks, "update"]
    assert names == ["update", *(name for name in needed for _ in range(2))]


async def test_answers_are_forgotten_after_an_error_that_may_be_a_failover(
    service, write_with_faults, checks
):
    service.proxy.arm(command="update")
    last = len(checks) + 1
    names = await write_with_faults(lambda number: {"errorCode": 189} if number == last else None)
    assert names == ["update", "aggregate", *checks, *checks, "update"]


async def test_answers_are_forgotten_when_the_write_may_have_run(service, write_with_faults):
    faults = [Fault("cut"), Fault("close")]
    service.proxy.follow(
        lambda command, frame: (
            faults.pop(0) if faults and command == "update" and b"stmtIds" not in frame else None
        )
    )
    await write_with_faults(lambda _number: None)
    assert not faults
