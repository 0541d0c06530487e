"""A call that fails in an outage names its messages, which a loop that polls on would drop."""

import logging
from types import SimpleNamespace

import pytest
from pymongo.errors import OperationFailure, PyMongoError

from saferetry.testing import make_message
from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError

pytestmark = pytest.mark.usefixtures("driven_clock")

ADVICE = "do not commit past these messages until a call for them returns: "


def message(offset, partition=0):
    return make_message("secret", topic="orders", partition=partition, offset=offset)


async def fail_in_outage(service, caplog, handle, argument, command="find"):
    """Return the notes of the call's error, and its line in the log."""
    admin = service.plain_db.client
    with (
        caplog.at_level(logging.INFO, "saferetry"),
        fail_command(admin, app_name=service.app.name, commands=[command], errorCode=262),
        pytest.raises(OperationFailure) as caught,
    ):
        await done(handle(argument))
    [line] = [each for each in caplog.messages if "failed after" in each]
    return "\n".join(caught.value.__notes__), line


@pytest.mark.parametrize("key", [None, lambda polled: "k"], ids=["positions", "own key"])
@pytest.mark.parametrize(
    ("polled", "expected"),
    [
        (message(7), "orders partition 0 offset 7"),
        ([message(n) for n in range(9, 12)], "orders partition 0 offsets 9 to 11"),
        (
            {"a": [message(1), message(2)], "b": [message(5, 3)]},
            "orders partition 0 offsets 1 to 2, orders partition 3 offset 5",
        ),
        ([message(0, n) for n in range(30)], "partition 9 offset 0, and 20 more of the partitions"),
    ],
    ids=["message", "list", "mapping", "many partitions"],
)
async def test_error_and_log_name_the_messages(service, caplog, key, polled, expected):
    @service.once(key, same=(), timeout=10)
    async def handle(polled):
        await service.insert(1)

    for text in await fail_in_outage(service, caplog, handle, polled):
        assert text.count(ADVICE) == 1
        assert expected in text
        assert "secret" not in text


async def test_divided_batch_also_names_the_parts_that_never_ran(service, caplog):
    @service.api.function
    async def never(failure):
        pytest.fail("an outage is not for on_failure")

    # Not `timeout=`: the driver would compare that deadline with the real clock, and time out.
    service.connect(handler_retry_ms=2_000)

    @service.once(None, on_failure=never)
    async def handle(batch):
        if len(batch) > 2:
            raise HandlerError
        await service.insert(1)

    batch = [message(offset) for offset in range(8)]
    for text in await fail_in_outage(service, caplog, handle, batch, "insert"):
        assert f"{ADVICE}orders partition 0 offsets 0 to 7" in text


@pytest.mark.parametrize(
    "argument",
    ["a/0/1", SimpleNamespace(topic="t", partition=0, offset=None, key=1, value=1, timestamp=1)],
)
async def test_call_without_offsets_gets_no_advice(service, caplog, argument):
    @service.once(lambda order: "k", timeout=10)
    async def handle(order):
        await service.insert(1)

    for text in await fail_in_outage(service, caplog, handle, argument):
        assert ADVICE not in text


async def test_handlers_own_error_stays_as_it_is(service):
    @service.once(None)
    async def handle(polled):
        raise HandlerError

    with pytest.raises(HandlerError) as caught:
        await done(handle(message(7)))
    assert not hasattr(caught.value, "__notes__")


@pytest.mark.parametrize(
    ("size", "code", "is_too_slow"),
    [(2, 50, True), (1, 50, False), (2, 24, False)],
    ids=["batch that times out", "single message", "another error"],
)
async def test_only_a_batch_that_times_out_is_told_to_poll_fewer_messages(
    service, size, code, is_too_slow
):
    service.connect(handler_retry_ms=2_000)

    @service.once(None)
    async def handle(batch):
        await done(service.db.c.insert_many([{} for _ in batch]))

    admin = service.plain_db.client
    with (
        fail_command(admin, app_name=service.app.name, commands=["insert"], errorCode=code),
        pytest.raises(OperationFailure) as caught,
    ):
        await done(handle([message(offset) for offset in range(size)]))
    remedy = "Poll fewer messages, or raise SAFERETRY_HANDLER_RETRY_MS"
    assert (remedy in "".join(caught.value.__notes__)) == is_too_slow


async def test_batch_that_times_out_at_its_deadline_is_not_told_to_raise_the_budget(service):
    @service.once(None, timeout=2)
    async def handle(batch):
        await done(service.db.c.insert_many([{} for _ in batch]))

    admin = service.plain_db.client
    with (
        fail_command(admin, app_name=service.app.name, commands=["insert"], errorCode=50),
        pytest.raises(PyMongoError) as caught,
    ):
        await done(handle([message(offset) for offset in range(2)]))
    assert "Poll fewer messages, or extend the deadline" in "".join(caught.value.__notes__)
