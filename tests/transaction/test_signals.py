"""Signal handlers that interrupt a statement of a sync call."""

import os
import signal
from contextlib import suppress
from functools import partial

from tests.support.service import sync_only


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
    @service.once()
    async def handle(key: str) -> None:
        for number in range(3):
            await service.insert(f"{key}/{number}")

    handle("first")
    before = signal.signal(signal.SIGALRM, lambda *_: service.db.signals.insert_one({}))
    interrupt = partial(os.kill, os.getpid(), signal.SIGALRM)
    service.proxy.arm(command="insert", mode="delay_reply", skip=1, delay=0.1, on_hit=interrupt)
    handle("k")
    signal.signal(signal.SIGALRM, before)
    assert len(service.stored()) == 6
    assert service.plain_db.signals.count_documents({}) == 1
