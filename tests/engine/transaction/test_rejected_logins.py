"""A replay that needs a new connection does not flood the server with logins that it rejects."""

from contextlib import ExitStack, contextmanager

import pytest

from tests.support import fail_command
from tests.support.driving import done
from tests.support.failpoints import times_fired

pytestmark = pytest.mark.both_runners


@pytest.fixture
async def store_rows(service, login):
    """Return a function that has a handler store some rows, on a client that has logged in."""
    service.client_options.update(login, authSource="admin")
    service.connect(maxPoolSize=1)
    source = {}

    @service.once()
    async def handle(key):
        await done(service.db.c.insert_many([{"_id": row} for row in source[key]]))

    async def store_rows(key, rows):
        source[key] = rows
        await done(handle(key))

    await store_rows("first", [0])
    return store_rows


@contextmanager
def rejecting_logins_after_a_lost_reply(service, replays):
    times = 2 * replays  # the failpoint fires twice before a replay gets its error
    admin = service.plain_db.client
    rejection = fail_command(
        admin, app_name=service.app.name, commands=["saslContinue"], times=times, errorCode=18
    )
    before = times_fired(admin)
    with ExitStack() as stack:
        service.proxy.arm(command="insert", times=1, on_hit=lambda: stack.enter_context(rejection))
        yield
    assert times_fired(admin) - before == times


async def test_replays_back_off_as_from_an_overloaded_server(service, store_rows, driven_clock):
    with rejecting_logins_after_a_lost_reply(service, replays=6):
        await store_rows("second", [1])
    # After other errors, the seven pauses would add up to at most 0.127 s.
    assert sum(driven_clock.waits) > 1.5


@pytest.mark.usefixtures("driven_clock")
async def test_three_rejected_logins_fail_no_call_that_has_read_a_generator(service, store_rows):
    with rejecting_logins_after_a_lost_reply(service, replays=3):
        await store_rows("second", (row for row in (1, 2)))
    assert (service.stored(), service.runs) == ([0, 1, 2], 2)
