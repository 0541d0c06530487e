"""A slow call keeps its default lease, while one that hangs is still repeated."""

import datetime as dt
import threading
from contextlib import asynccontextmanager

import pytest

from saferetry._base.steps import run
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.registry import registry_of
from tests.support import fail_command
from tests.support.service import sync_only
from tests.worker.outbox.running import TIMEOUT, committing, pending, running

LEASES = "saferetry._worker.outbox.calls.leases"
LONG_AGO = dt.datetime(2000, 1, 1, tzinfo=dt.UTC)
LAPSE = "longer than its lease"


class SlowCall:
    """A call that runs until it is released, and whose worker's sense of time the test drives."""

    def __init__(self, service, monkeypatch):
        self.service = service
        self.attempts = 0
        self.release = threading.Event()
        self._now = 0.0
        self._reads = 0
        monkeypatch.setattr(f"{LEASES}._RENEWAL_INTERVAL", 0.01)
        monkeypatch.setattr(f"{LEASES}.clock", self)

    def monotonic(self):
        self._reads += 1
        return self._now

    async def store(self, **options):
        @self.service.app.after_commit(**options)
        def export():
            self.attempts += 1
            self.release.wait(TIMEOUT)

        await committing(self.service)(export)

    @asynccontextmanager
    async def running(self):
        """Run two workers, one of which makes the call until the block ends."""
        async with running(self.service, workers=2) as until:
            try:
                await until(lambda: self.attempts)
                yield until
            finally:
                self.release.set()

    async def let_pass(self, seconds, until):
        """Age the call as if so much time had passed, and wait for two rounds of renewals."""
        earlier = {name: {"$subtract": [f"${name}", seconds * 1000]} for name in ("due", "first")}
        self.service.plain_db.saferetry_outbox.update_one({}, [{"$set": earlier}])
        self._now += seconds
        reads = self._reads
        await until(lambda: self._reads > reads + 4)

    def renewals(self):
        return self.service.log.names().count("update")


@pytest.fixture
def slow(service, monkeypatch):
    return SlowCall(service, monkeypatch)


@pytest.mark.both_runners
async def test_a_call_of_75_seconds_runs_once(service, slow, caplog):
    await slow.store()
    async with slow.running() as until:
        await slow.let_pass(0, until)
        assert slow.renewals() == 0
        for _ in range(3):
            await slow.let_pass(25, until)
        assert pending(service, attempts=1)
        slow.release.set()
        await until(lambda: not pending(service))
    assert (slow.attempts, slow.renewals()) == (1, 3)
    assert LAPSE not in caplog.text


@sync_only
@pytest.mark.parametrize(
    ("options", "seconds"),
    [({}, 350), ({"lease": 60}, 100), ({"retry_for": 120}, 100), ({"retry_for": 200}, 150)],
    ids=["default", "chosen lease", "no time to renew", "short retry_for"],
)
async def test_a_call_that_hangs_is_logged_and_repeated(service, slow, caplog, options, seconds):
    await slow.store(**options)
    async with slow.running() as until:
        for _ in range(seconds // 50):
            assert slow.attempts == 1
            await slow.let_pass(50, until)
        assert LAPSE in caplog.text
        await until(lambda: slow.attempts == 2)
    assert caplog.text.count(LAPSE) == 1


@sync_only
async def test_a_failed_renewal_is_tried_again(service, slow, admin):
    await slow.store()
    async with slow.running() as until:
        with fail_command(admin, app_name=service.app.name, commands=["update"], errorCode=13):
            await slow.let_pass(25, until)
        for seconds in (0, 50):
            await slow.let_pass(seconds, until)
        assert pending(service, attempts=1)
    assert slow.attempts == 1


@sync_only
async def test_a_lease_is_renewed_while_the_shutdown_waits_for_its_call(service, slow):
    await slow.store()
    async with slow.running() as until:
        service.app.stop()
        await slow.let_pass(25, until)
    assert slow.renewals() == 1


@sync_only
async def test_a_late_worker_cannot_renew_anothers_lease(service):
    await committing(service)(service.app.after_commit(lambda: None))
    registry = registry_of(service.app)
    [function] = registry.functions.values()
    queue = CallQueue(registry.outbox, [function])
    late = run(queue.claim([function.name]))
    service.plain_db.saferetry_outbox.update_one({}, {"$set": {"due": LONG_AGO}})
    current = run(queue.claim([function.name]))
    assert not run(queue.renew(late, function))
    assert run(queue.renew(current, function))
