"""Signal handlers that interrupt a statement of a sync call."""

import os
import signal
import threading
from contextlib import suppress

import pytest

from saferetry._engine.transaction.ticket_lock import TicketLock
from tests.support import PATIENCE
from tests.support.handlers import HandlerError
from tests.support.service import sync_only
from tests.support.sessions import open_transactions


class SoftTimeLimitExceeded(Exception):  # noqa: N818 - Celery's name
    """Raised by a signal handler at an arbitrary point."""


@sync_only
async def test_soft_time_limit_at_any_command_causes_no_extra_writes(service):
    def interrupt(*_: object) -> None:
        raise SoftTimeLimitExceeded

    @service.once()
    async def handle(key: int) -> None:
        for number in range(2):
            try:
                await service.insert(f"{key}/{number}")
            except SoftTimeLimitExceeded:
                await service.insert(f"{key}/{number}, instead")

    handle("first")
    before = signal.signal(signal.SIGALRM, interrupt)
    # Record lookup, two inserts, record insert and commit.
    for command_index in range(5):
        service.proxy.arm(
            mode="delay_reply",
            skip=command_index,
            delay=0.1,
            on_hit=lambda: os.kill(os.getpid(), signal.SIGALRM),
        )
        with suppress(SoftTimeLimitExceeded):
            handle(command_index)
        handle(command_index)
        assert len(service.stored()) == 2 * (command_index + 2)
    signal.signal(signal.SIGALRM, before)


@sync_only
async def test_signal_handlers_write_during_a_statement_runs_outside_the_transaction(service):
    has_written = threading.Event()

    def write(*_: object) -> None:
        service.db.signals.insert_one({})
        has_written.set()

    def interrupt_and_hold() -> None:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        has_written.wait(PATIENCE)

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(f"{key}/0")
        service.proxy.arm(command="insert", mode="delay", on_hit=interrupt_and_hold)
        await service.insert(f"{key}/1")
        raise HandlerError

    before = signal.signal(signal.SIGUSR1, write)
    try:
        with pytest.raises(HandlerError):
            handle("k")
    finally:
        signal.signal(signal.SIGUSR1, before)
    assert service.stored() == []
    assert service.plain_db.signals.count_documents({}) == 1


@sync_only
async def test_signal_during_the_abort_is_raised_once_the_locks_are_released(
    service, admin, monkeypatch
):
    monkeypatch.setattr("saferetry._engine.transaction.cleanup._RELEASE_TIMEOUT", PATIENCE)
    may_arrive = threading.Event()

    def interrupt_and_hold() -> None:
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
        may_arrive.wait(PATIENCE)

    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        service.proxy.arm(command="abortTransaction", mode="delay", on_hit=interrupt_and_hold)
        raise HandlerError

    before = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            handle("k")
        assert not open_transactions(admin, service.app.name)
    finally:
        may_arrive.set()
        signal.signal(signal.SIGUSR1, before)


@sync_only
@pytest.mark.usefixtures("driven_clock")
async def test_soft_time_limit_at_the_end_of_a_statement_does_not_block_the_commit(
    service, monkeypatch
):
    service.connect(handler_retry_ms=10_000)

    def interrupt(*_: object) -> None:
        raise SoftTimeLimitExceeded

    @service.once()
    async def handle(key: str) -> None:
        with monkeypatch.context() as patch, pytest.raises(SoftTimeLimitExceeded):
            patch.setattr(TicketLock, "release", interrupt)
            await service.insert(key)

    handle("k")
    assert (service.runs, service.stored()) == (1, ["k"])
