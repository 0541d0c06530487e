"""The shutdown of a run with real servers: what finishes, what is aborted, and the deadline."""

import asyncio
import threading
from concurrent.futures import CancelledError
from contextlib import asynccontextmanager

import pytest
from confluent_kafka import Consumer, TopicPartition

from saferetry._base import clock
from saferetry._worker.outbox.service import OutboxService
from saferetry._worker.registry import registry_of
from saferetry._worker.runtime.access import ClientAccess
from saferetry._worker.runtime.retrying import StoppedError
from saferetry._worker.runtime.supervisor import Supervisor
from tests.support import PATIENCE, eventually, fail_command
from tests.support.driving import done
from tests.support.group import use_consumer
from tests.support.service import async_only, sync_only
from tests.support.sessions import open_transactions
from tests.support.shop import consumer_settings
from tests.support.topic_reader import read_to_end
from tests.worker.outbox.running import committing, pending, running

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]

NOT_WRITABLE_PRIMARY = 10107
NEVER = 3_600  # a timeout in seconds that no test reaches


@asynccontextmanager
async def consuming(service, shop, **options):
    """Run the app until the block is left, and provide a function that waits for a condition."""
    options.setdefault("shutdown_timeout", NEVER)
    async with running(service, consumer_settings(shop.kafka, {}), **options) as until:
        yield until


def on_message(service, shop, **options):
    """Decorate a coroutine function as the topic's sync or async handler."""
    return lambda work: service.app.topic(shop.name, **options)(service.api.function(work))


async def stop_and_wait(service):
    """In a handler: stop the app, and return once the shutdown is well under way."""
    service.app.stop()
    name = f"{service.app.name}-offsets"
    await service.wait_until(lambda: any(each.name == name for each in threading.enumerate()))
    await done(service.sleep(0.1))


# What is in flight finishes


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 3}, {"transaction": False}])
async def test_no_handler_is_repeated_after_a_graceful_stop(service, shop, options, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.processing.partition._FLUSH_INTERVAL", NEVER)
    seen = []

    @on_message(service, shop, **options)
    async def handle(message):
        seen.append(message.offset())
        if message.offset() == 1:
            assert not service.app.stopping
            await stop_and_wait(service)
            assert service.app.stopping
            assert service.app.status().problems == ("the consumer is stopping",)
        await service.insert(message.offset())

    shop.produce(range(6))
    async with consuming(service, shop) as until:
        await until(lambda: False)
    assert seen == service.stored() == [0, 1]
    assert shop.stored_offsets == {0: 2}
    assert not registry_of(service.app).was_cut_short


async def test_a_statement_is_still_retried_during_the_shutdown(service, shop, admin):
    @on_message(service, shop)
    async def handle(message):
        await stop_and_wait(service)
        await service.insert(message.offset())

    shop.produce(range(2))
    with fail_command(
        admin,
        app_name=service.app.name,
        commands=["insert"],
        errorCode=NOT_WRITABLE_PRIMARY,
        times=2,
    ):
        async with consuming(service, shop) as until:
            await until(lambda: False)
    assert (service.stored(), shop.stored_offsets) == ([0], {0: 1})


async def test_a_message_that_fails_during_the_shutdown_gets_its_dead_letter(service, shop):
    @on_message(service, shop, dead_letters=shop.dead)
    async def handle(message):
        await stop_and_wait(service)
        raise ValueError

    shop.produce(["bad", "next"])
    async with consuming(service, shop) as until:
        await until(lambda: False)
    assert shop.stored_offsets == {0: 1}
    assert [letter.value() for letter in shop.all_dead_letters()] == [b"bad"]


@sync_only
async def test_a_stop_does_not_let_a_rebalance_overtake_a_handler(service, shop, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.polling.consumer._REVOKE_TIMEOUT", 0)
    notes = []

    class Revoked(Consumer):
        """Loses its partition once the handler runs."""

        def subscribe(self, topics, **callbacks):
            self.on_revoke = callbacks["on_revoke"]
            super().subscribe(topics, **callbacks)

        def poll(self, timeout):
            if notes == ["handling"]:
                notes.append("revoking")
                self.on_revoke(self, [TopicPartition(shop.name, 0)])
                notes.append("revoked")
            return super().poll(timeout)

    use_consumer(monkeypatch, Revoked)

    @on_message(service, shop, transaction=False)
    async def handle(message):
        notes.append("handling")
        await service.wait_until(lambda: "revoking" in notes)
        await stop_and_wait(service)
        notes.append("handled")

    shop.produce(range(1))
    async with consuming(service, shop) as until:
        await until(lambda: False)
    assert notes == ["handling", "revoking", "handled", "revoked"]


async def test_calls_of_the_last_handler_run_before_the_group_is_left(service, shop, monkeypatch):
    notes = []

    class Noting(Consumer):
        def close(self):
            notes.append("left")
            super().close()

    use_consumer(monkeypatch, Noting)

    @service.app.after_commit
    def send(text):
        notes.append(text)

    @on_message(service, shop)
    async def handle(message):
        await stop_and_wait(service)
        send("first")
        send("second")

    shop.produce(range(1))
    async with consuming(service, shop) as until:
        await until(lambda: False)
    assert (sorted(notes[:2]), notes[2:]) == (["first", "second"], ["left"])
    assert pending(service) == []


@pytest.mark.apache_kafka
async def test_messages_of_the_last_handler_are_relayed(service, shop):
    @on_message(service, shop)
    async def handle(message):
        await stop_and_wait(service)
        service.app.publish(shop.dead, b"last words")

    shop.produce(range(1))
    async with consuming(service, shop) as until:
        await until(lambda: False)
    assert pending(service) == []
    assert [each.value() for each in read_to_end(shop.kafka, shop.dead)] == [b"last words"]


async def test_a_failing_call_does_not_hold_up_the_shutdown(service):
    @service.app.after_commit
    def send():
        raise ValueError

    await committing(service)(send)
    async with running(service, shutdown_timeout=NEVER) as until:
        await until(lambda: pending(service, attempts=1))
    assert len(pending(service)) == 1
    assert not registry_of(service.app).was_cut_short


@sync_only
async def test_an_empty_outbox_gets_no_warning_when_no_time_is_left(service, caplog, monkeypatch):
    finish = OutboxService.finish
    monkeypatch.setattr(OutboxService, "finish", lambda outbox, _until: finish(outbox, 0))
    monkeypatch.setattr("saferetry._worker.runtime.supervisor._BRIEF_WAIT", PATIENCE)
    service.app.after_commit(name="send")(lambda: None)
    async with running(service, shutdown_timeout=NEVER) as until:
        await until(lambda: any(each.name.endswith("-backlog") for each in threads_of(service)))
        await until(service.app.status)
    assert "may leave" not in caplog.text


# What does not finish is aborted


async def test_a_handler_past_the_deadline_is_named_and_holds_no_locks(service, shop, caplog):
    has_written = threading.Event()
    release = threading.Event()
    has_ended = threading.Event()

    @on_message(service, shop, dead_letters=shop.dead)
    async def hang(message):
        try:
            await service.insert("locked")
            has_written.set()
            await service.wait_until(release.is_set)
            await service.insert("late")
        finally:
            has_ended.set()

    def locks():
        return open_transactions(shop.db.client, service.app.name)

    shop.produce(range(1))
    async with consuming(service, shop, shutdown_timeout=0.4) as until:
        await until(has_written.is_set)
        assert locks()
    assert f"hang at {shop.name}/0 offset 0" in caplog.text
    assert registry_of(service.app).was_cut_short
    assert service.app.stopping
    await asyncio.to_thread(eventually, lambda: not locks(), PATIENCE / 2)

    if not service.api.is_async:  # only a task can be cancelled
        release.set()
    await service.wait_until(has_ended.is_set)
    await service.wait_until(lambda: not threads_of(service))
    assert (service.stored(), shop.stored_offsets, locks()) == ([], {}, [])
    assert shop.all_dead_letters() == []


async def test_a_handler_within_an_after_commit_call_is_aborted_too(service, admin):
    has_written = threading.Event()
    release = threading.Event()

    @service.once()
    async def hang(key):
        await service.insert("locked")
        has_written.set()
        await service.wait_until(release.is_set)

    async def send():
        await done(hang("k"))

    await committing(service)(service.app.after_commit(name="send")(service.api.function(send)))
    async with running(service, shutdown_timeout=0.4) as until:
        await until(has_written.is_set)
    name = service.app.name
    await asyncio.to_thread(eventually, lambda: not open_transactions(admin, name), PATIENCE / 2)
    release.set()
    await service.wait_until(lambda: not threads_of(service))
    assert service.stored() == []


async def test_the_deadline_holds_while_mongodb_is_down(service, open_shop, admin, caplog):
    shop = open_shop(partitions=2)
    seen = []

    @on_message(service, shop)
    async def skip(message):
        seen.append(message.partition())

    async with consuming(service, shop, workers=2, shutdown_timeout=0.4) as until:
        await until(lambda: len(service.app.partitions()) == 2)
        with fail_command(
            admin, app_name=service.app.name, commands=["update"], errorCode=NOT_WRITABLE_PRIMARY
        ):
            shop.produce(["a"], partition=0)
            shop.produce(["b"], partition=1)
            await until(lambda: len(seen) == 2)
            service.app.stop()
            await until(lambda: False)
    assert f"{shop.name}/0 offset" in caplog.text
    assert f"{shop.name}/1 offset" in caplog.text
    assert registry_of(service.app).was_cut_short
    await service.wait_until(lambda: not threads_of(service))


def threads_of(service):
    return [each for each in threading.enumerate() if each.name.startswith(service.app.name)]


@async_only
async def test_work_that_reaches_the_event_loop_after_the_end_is_not_begun(service, monkeypatch):
    await service.client.admin.command("ping")
    access = ClientAccess(service.client, Supervisor("shop"))
    run_steps = access._run_steps

    def close_and_run(steps):
        access.close(clock.monotonic())
        return run_steps(steps)

    def insert():
        yield lambda: service.insert("late")

    monkeypatch.setattr(access, "_run_steps", close_and_run)
    with pytest.raises(StoppedError):
        await asyncio.to_thread(access, insert())
    assert service.stored() == []


@async_only
async def test_work_that_the_application_cancels_is_not_taken_for_a_stop(service):
    await service.client.admin.command("ping")
    access = ClientAccess(service.client, Supervisor("shop"))

    def cancelled():
        asyncio.current_task().cancel()
        yield asyncio.Event().wait

    def run():
        with pytest.raises(CancelledError):
            access(cancelled())

    await asyncio.to_thread(run)
