"""Lasting faults, and the check that a call does not sit them out."""

import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

import pytest
from pymongo.errors import PyMongoError

from saferetry._base.error_codes import classify
from tests.support import fail_command
from tests.support.service import Service

SHORT = 0.3  # seconds
TOO_LONG = 10.0  # seconds; without a deadline, each of these calls takes at least 20

FAULTS: dict[str, dict[str, Any]] = {
    "conflicts": {"commands": ["insert"], "errorCode": 112},
    "closed connections": {"commands": ["find", "insert"], "closeConnection": True},
    "failing commits": {"commands": ["commitTransaction"], "closeConnection": True},
}


def set_poll_limits(monkeypatch: pytest.MonkeyPatch, interval_ms: int, records: int) -> None:
    """Set the poll settings for the clients that are created from now on."""
    monkeypatch.setenv("SAFERETRY_MAX_POLL_INTERVAL_MS", str(interval_ms))
    monkeypatch.setenv("SAFERETRY_MAX_POLL_RECORDS", str(records))


@contextmanager
def outage(service: Service, kind: str) -> Iterator[None]:
    """Inject one of `FAULTS` or "silence", and afterwards end any transaction that is left."""
    admin = service.plain_db.client
    try:
        if kind == "silence":
            service.proxy.arm(mode="silent")
            yield
        else:
            with fail_command(admin, app_name=service.app.name, **FAULTS[kind]):
                yield
    finally:
        recover(service)


def recover(service: Service) -> None:
    """End the proxy's fault, and the transactions that the service could not abort."""
    service.proxy.recover()
    sessions = [command["lsid"] for command in service.log.commands() if "autocommit" in command]
    if sessions:
        service.plain_db.client.admin.command("killSessions", sessions)


@contextmanager
def expires() -> Iterator[pytest.ExceptionInfo[PyMongoError]]:
    """Expect a transient error, long before the default retry budgets end."""
    started = time.monotonic()
    with pytest.raises(PyMongoError) as caught:
        yield caught
    assert time.monotonic() - started < TOO_LONG
    assert classify(caught.value).may_pass
