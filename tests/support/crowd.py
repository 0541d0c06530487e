"""Many failing calls of one client, which wait for each other until the test lets them go on."""

import pytest

from saferetry._base.steps import Wakeup
from saferetry._client.retry import pacing
from tests.support import fail_command
from tests.support.clock import shorten_backoff

CALLS = 12
REJECTED = {"errorCode": 262, "errorLabels": ["RetryableWriteError"]}
NOT_REPLICATED = {
    "writeConcernError": {"code": 262, "errmsg": "operation exceeded time limit"},
    "errorLabels": ["RetryableWriteError"],
}


class Crowd:
    """Paces even a single call, and for so long that it never retries by itself.

    Attributes:
        waits: One entry for each pause in which a call has waited for others.
    """

    def __init__(self, service, monkeypatch):
        waits = self.waits = set()

        class RecordedWakeup(Wakeup):
            def wait(self, seconds):
                waits.add(self)
                super().wait(seconds)

            def wait_async(self, seconds):
                waits.add(self)
                return super().wait_async(seconds)

        self._service = service
        self._monkeypatch = monkeypatch
        monkeypatch.setattr(pacing, "Wakeup", RecordedWakeup)
        monkeypatch.setattr(pacing, "_SLICE", 0.02)
        shorten_backoff(monkeypatch, 0.01, "OPERATION", "TRANSACTION", "OVERLOAD")
        shorten_backoff(monkeypatch, 1_000, "PACED_CALL")
        self.leave_unpaced(0)

    def leave_unpaced(self, calls):
        self._monkeypatch.setattr(pacing, "_UNPACED_CALLS", calls)

    def failing(self, *commands, **fault):
        """Return a failpoint for the service's client. It replaces any other."""
        service = self._service
        admin = service.plain_db.client
        return fail_command(admin, app_name=service.app.name, commands=commands, **fault)

    async def run(self, call, direct, calls=CALLS):
        """Run `call(0)` and so on beside `direct()`, after which no call is paced any more."""

        async def call_or_direct(number):
            if number < calls:
                return await call(number)
            try:
                return await direct()
            finally:
                self.leave_unpaced(1_000)

        return (await self._service.api.run_concurrently(call_or_direct, calls + 1))[:calls]

    async def expect_tries(self, command, tries):
        """Check that each call sends a command this often, and then waits for the others."""
        log = self._service.log
        await self._service.wait_until(
            lambda: len(self.waits) >= CALLS or log.sends(command) > tries * CALLS
        )
        assert log.sends(command) == tries * CALLS

    async def run_until_paced(self, call, command, tries, **fault):
        """Let each call's command fail until the call is paced, and return the results."""

        async def direct():
            try:
                await self.expect_tries(command, tries)
            finally:
                end_fault()

        self._service.log.clear()
        with self.failing(command, **fault) as end_fault:
            return await self.run(call, direct)


@pytest.fixture
def crowd(service, monkeypatch):
    return Crowd(service, monkeypatch)
