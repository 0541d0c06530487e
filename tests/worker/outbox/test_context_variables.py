"""A worker gives a call or timer no context variables, whereas `drain` gives it the test's."""

from contextvars import ContextVar

import pytest

from saferetry.testing import drain
from tests.support.driving import done
from tests.worker.outbox.running import committing, running

tenant = ContextVar("tenant", default=None)


@pytest.mark.both_runners
async def test_only_drain_passes_on_a_tenant(service):
    seen = []

    @service.api.function
    async def note():
        seen.append(tenant.get())

    call, timer = service.app.after_commit(note), service.app.timer(note)
    commit = committing(service)
    with tenant.set("north"):
        await commit(call)
        await commit(timer.after, 0)
        await done(drain(service.app, advance=1))
        await commit(call)
        await commit(timer.after, 0)
        async with running(service) as until:
            await until(lambda: len(seen) == 4)
    assert seen == ["north", "north", None, None]
