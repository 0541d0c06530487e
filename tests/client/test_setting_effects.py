"""A setting's environment variable changes what a client does on a real server."""

from datetime import UTC, datetime, timedelta

import pytest
from pymongo.errors import AutoReconnect, PyMongoError

from tests.support import fail_command
from tests.support.driving import api, done, short_heartbeats
from tests.support.handlers import counting_handler
from tests.support.service import service

__all__ = ["api", "service", "short_heartbeats"]


@pytest.fixture
def restart_with(service, monkeypatch):
    """Provide a function that sets a variable, and gives the service a client that reads it."""

    def restart(variable, value):
        monkeypatch.setenv(variable, value)
        uri = service.proxy.uri(service.plain_db.name, appName=service.app.name)
        service.app.client = service.api.client(uri, service.log)
        service.db = service.app.client.get_database()

    return restart


def failing_inserts(service, times=None):
    return fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["insert"],
        times=times,
        closeConnection=True,
    )


async def test_disabled_leaves_only_the_drivers_own_retry(service, restart_with):
    restart_with("SAFERETRY_DISABLED", "true")
    with failing_inserts(service, times=2), pytest.raises(AutoReconnect):
        await service.insert(1)
    assert [each.get("maxTimeMS") for each in service.log.commands("insert")] == [None, None]


async def test_retry_ms_is_how_long_a_write_is_retried(driven_clock, service, restart_with):
    restart_with("SAFERETRY_RETRY_MS", "3000")
    with failing_inserts(service), pytest.raises(AutoReconnect):
        await service.insert(1)
    assert sum(driven_clock.waits) == pytest.approx(3, abs=1)  # a pause lasts up to a second


async def test_handler_retry_ms_is_how_long_a_run_is_retried(driven_clock, service, restart_with):
    restart_with("SAFERETRY_HANDLER_RETRY_MS", "1000")

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)

    with failing_inserts(service), pytest.raises(PyMongoError):
        await done(handle("k"))
    assert service.runs == 2  # a first run always gets a second, which has the same time
    assert sum(driven_clock.waits) == pytest.approx(2, abs=0.5)


async def test_keep_days_is_how_long_a_record_is_kept(service, restart_with):
    restart_with("SAFERETRY_KEEP_DAYS", "90")
    await done(counting_handler(service)("k"))
    (expires,) = service.stored("expires", "saferetry_records")
    kept = expires.replace(tzinfo=UTC) - datetime.now(UTC)
    assert round(kept / timedelta(days=1)) == 90
