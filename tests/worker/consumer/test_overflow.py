"""A batch that keeps filling MongoDB's cache is halved, also if the error looks transient."""

import json
from contextlib import ExitStack
from contextvars import Context

import pytest

from saferetry._engine.transaction.sender import StatementSender
from saferetry.testing import feed_async
from tests.support import Fault, fail_command
from tests.support.service import whole_batches

__all__ = ["whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")

WRITE_CONFLICT = 112
TEMPORARILY_UNAVAILABLE = 365
WARNING = "did not fit into MongoDB's cache"

UNEXPLAINED = (
    "WriteConflict error: this operation conflicted with another operation. Please retry your "
    "operation or multi-document transaction."
)
ORDINARY = "Caused by :: Write conflict during plan execution and yielding is disabled."
CREATION_RACE = "Caused by :: Collection namespace 'shop.c' is already in use."
OVERFLOWS = {
    "oldest": (WRITE_CONFLICT, "-31800: Transaction has the oldest pinned transaction ID"),
    "overflown": (WRITE_CONFLICT, "-31800: Cache capacity has overflown"),
    "eviction": (WRITE_CONFLICT, "-31800: oldest pinned transaction ID rolled back for eviction"),
    "initial": (WRITE_CONFLICT, "Rollback occurred while performing initial write to 'x'."),
    "unavailable": (TEMPORARILY_UNAVAILABLE, ""),
}
COMMIT = "commitTransaction"


@pytest.fixture
def failing(service, monkeypatch):
    """Return a function that makes commands fail with a text, which a failpoint cannot set."""

    def fail(commands, code, text, times):
        on_reply = StatementSender.on_reply

        def reword(self, reply):
            if reply.get("code") == code:
                reply["errmsg"] = text
            on_reply(self, reply)

        monkeypatch.setattr(StatementSender, "on_reply", reword)
        return fail_command(
            service.plain_db.client,
            app_name=service.app.name,
            commands=commands,
            errorCode=code,
            errorLabels=["TransientTransactionError"],
            times=times,
        )

    return fail


async def consume(service, count=8, after_each=lambda number: None, **options):
    """Store some orders, and return how many transactions have committed them."""

    async def handle(argument):
        for message in argument if options.get("batch") else [argument]:
            await service.insert(message.value())
            after_each(message.value())

    topic = service.app.topic("orders", value=json.loads, max_batch_size=8, **options)
    topic(service.api.function(handle))
    await feed_async(service.app, "orders", *(b"%d" % number for number in range(count)))
    assert service.stored() == list(range(count))
    failed = [each for each in service.log.failures if each.command_name == COMMIT]
    return service.log.sends(COMMIT) - len(failed)


@pytest.mark.parametrize("error", OVERFLOWS.values(), ids=OVERFLOWS)
@pytest.mark.parametrize("command", [COMMIT, "insert"])
@pytest.mark.parametrize("options", [{"buffer_writes": True}, {"batch": True}], ids=str)
async def test_second_overflow_halves_the_batch(service, failing, caplog, options, command, error):
    with failing([command], *error, times=2):
        assert await consume(service, **options) == 2
    assert caplog.text.count(WARNING) == 1


async def test_overflows_halve_the_messages_that_the_batch_has_reached(service, failing, caplog):
    with ExitStack() as faults:

        def fill_cache(number):
            if number == 2 and not has_begun:
                has_begun.append(True)
                Context().run(faults.enter_context, failing(["insert"], *OVERFLOWS["oldest"], 2))

        has_begun = []
        assert await consume(service, after_each=fill_cache) == 4
    assert caplog.text.count(WARNING) == 1


async def test_overflows_at_the_first_message_are_only_replayed(service, failing, caplog):
    with failing(["insert"], *OVERFLOWS["unavailable"], times=3):
        assert await consume(service) == 1
    assert WARNING not in caplog.text


@pytest.mark.parametrize("command", [COMMIT, "insert"])
async def test_single_overflow_is_only_replayed(service, failing, caplog, command):
    calls = []
    with failing([command], *OVERFLOWS["oldest"], times=1):
        assert await consume(service, after_each=calls.append) == 1
    assert calls == list(range(8))
    assert WARNING not in caplog.text


async def test_single_message_is_replayed_until_the_cache_has_room(service, failing, caplog):
    calls = []
    with failing([COMMIT], *OVERFLOWS["unavailable"], times=3):
        assert await consume(service, 1, calls.append) == 1
    assert calls == [0]
    assert WARNING not in caplog.text


async def test_unexplained_conflict_of_the_commit_counts_as_an_overflow(service, failing, caplog):
    with failing([COMMIT], WRITE_CONFLICT, UNEXPLAINED, times=2):
        assert await consume(service) == 2
    assert caplog.text.count(WARNING) == 1


@pytest.mark.parametrize(
    ("command", "text"),
    [("insert", UNEXPLAINED), ("insert", ORDINARY), (COMMIT, CREATION_RACE)],
    ids=["unexplained", "ordinary", "creation"],
)
async def test_other_conflicts_are_no_overflow(service, failing, caplog, command, text):
    with failing([command], WRITE_CONFLICT, text, times=3):
        assert await consume(service) == 1
    assert WARNING not in caplog.text


async def test_conflicts_in_a_replay_before_the_commit_are_no_overflow(service, failing, caplog):
    with ExitStack() as faults:

        def fail_from_the_commit_on(name, _frame):
            if name == COMMIT and not has_begun:
                has_begun.append(True)
                faults.enter_context(failing([COMMIT, "insert"], WRITE_CONFLICT, UNEXPLAINED, 4))
                return Fault("delay")
            return None

        has_begun = []
        service.proxy.follow(fail_from_the_commit_on)
        assert await consume(service) == 1
    conflicts = [each for each in service.log.failures if each.failure["code"] == WRITE_CONFLICT]
    assert [each.command_name for each in conflicts] == [COMMIT, *["insert"] * 3]
    assert WARNING not in caplog.text
