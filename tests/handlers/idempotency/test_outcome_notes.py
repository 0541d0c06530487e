"""The note on the error of a call that gives up says how far the call has come."""

import re
from contextlib import ExitStack
from contextvars import Context

import pytest
from pymongo.errors import PyMongoError

from saferetry.errors import may_have_been_applied
from saferetry.testing import make_message
from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError

pytestmark = pytest.mark.usefixtures("driven_clock")

NOT_RUN = "this call has not run the function"


def failing(service, command, code=262):
    admin = service.plain_db.client
    return fail_command(admin, app_name=service.app.name, commands=[command], errorCode=code)


async def error_of(handle, argument):
    with pytest.raises(PyMongoError) as caught:
        await done(handle(argument))
    return caught.value


async def test_call_that_never_reached_the_function_says_so(service):
    service.connect(handler_retry_ms=2_000)

    @service.once()
    async def handle(key): ...

    with failing(service, "find"):
        error = await error_of(handle, "k")
    (note,) = error.__notes__
    assert NOT_RUN in note
    assert "unknown" not in note
    assert service.runs == 0
    assert may_have_been_applied(error)  # an earlier call with this key may have committed


async def test_one_attempt_is_counted_in_the_singular(service):
    @service.once()
    async def handle(key):
        await service.insert(1)

    with failing(service, "commitTransaction", code=14031):  # OutOfDiskSpace
        error = await error_of(handle, "k")
    assert re.search(r"1 attempt in \d+ s\. The outcome is unknown", "".join(error.__notes__))


async def test_part_of_a_divided_batch_does_not_deny_the_earlier_runs(service):
    service.connect(handler_retry_ms=2_000)
    outage = ExitStack()

    @service.api.function
    async def never(failure):
        pytest.fail("an outage is not for on_failure")

    @service.once(None, on_failure=never)
    async def handle(batch):
        if len(batch) > 1:
            raise HandlerError
        await service.insert(1)
        Context().run(outage.enter_context, failing(service, "find"))

    with outage:
        error = await error_of(handle, [make_message("", offset=offset) for offset in range(2)])
    notes = "".join(error.__notes__)
    assert service.stored() == [1]
    assert re.search(r"gave up after \d+ s\. The outcome is unknown", notes)
    assert NOT_RUN not in notes
