"""After-commit calls are never lost, never run for a rollback, and keep their key."""

import asyncio
import datetime as dt
import os
import signal
import sys
import threading

import pytest
from bson import DBRef

from saferetry import App, AsyncMongoClient, MongoClient, events
from saferetry._base.steps import run
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.registry import registry_of
from saferetry.errors import ConfigurationError, TransactionUsageError
from tests.support import eventually, fail_command
from tests.support.clock import shorten_backoff
from tests.support.decoders import DISTORTING_REGISTRY
from tests.support.driving import done
from tests.support.service import sync_only
from tests.worker.outbox.running import TIMEOUT, committing, pending, running

LONG_AGO = dt.datetime(2000, 1, 1, tzinfo=dt.UTC)


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    shorten_backoff(monkeypatch, 0.01, "AFTER_COMMIT_CALL")
    shorten_backoff(monkeypatch, 0.01, "CALL_QUEUE")


async def test_only_committed_calls_run_and_only_in_run(service):
    @service.app.after_commit
    @service.api.function
    async def send(order):
        await done(service.db.mails.insert_one({"order": order}))

    @service.once()
    async def place(key):
        assert await done(send(key)) is None
        int(key)

    with pytest.raises(ValueError, match="bad"):
        await done(place("bad"))
    with pytest.raises(TransactionUsageError, match="send needs a handler"):
        send("outside")
    for key in "1231":
        await done(place(key))
    assert service.stored("order", "mails") == []
    assert service.app.status()  # a web process leaves `run` to another
    async with running(service, workers=3) as until:
        await until(lambda: not pending(service) and service.app.status())
    assert service.stored("order", "mails") == ["1", "2", "3"]
    assert not service.app.status().live


async def test_plain_functions_run_concurrently_and_finish_before_run_returns(service):
    barrier = threading.Barrier(3, action=service.app.stop, timeout=TIMEOUT)
    meet = service.app.after_commit(lambda _argument: barrier.wait())
    commit = committing(service)
    for argument in ({"$gt": 1}, {"a.b": "$c"}, None):
        await commit(meet, argument)
    async with running(service, workers=3) as until:
        await until(lambda: False)
    assert not pending(service)


async def test_a_failing_call_is_retried_parked_and_released_with_one_key(service, caplog, request):
    keys = []
    errors = [ValueError("a secret")]
    kinds = []
    request.addfinalizer(events.listen(lambda event: kinds.append((event.kind, event.handler))))

    @service.app.after_commit(name="mail")
    @service.api.function
    async def send(*, idempotency_key):
        keys.append(idempotency_key)
        if errors:
            raise errors[0]

    await committing(service)(send)
    async with running(service) as until:
        await until(lambda: len(keys) > 2)
        service.plain_db.saferetry_outbox.update_one({}, {"$set": {"first": LONG_AGO}})
        await until(lambda: ("parked", "mail") in kinds)
        (call,) = pending(service, error="ValueError", attempts=len(keys))
        backlog = await done(service.app.backlog())
        assert backlog == {"messages": 0, "calls": 0, "parked": 1, "scheduled": 0, "oldest": None}
        errors.clear()
        assert await done(service.app.retry_parked()) == 1
        await until(lambda: not pending(service))
    assert keys == [call["id"]] * (call["attempts"] + 1)
    assert "in send" in caplog.text
    assert "secret" not in caplog.text


@sync_only
async def test_each_failed_attempt_logs_one_warning(service, caplog):
    errors = [OSError()] * 3

    @service.app.after_commit
    def send():
        if errors:
            raise errors.pop()

    await committing(service)(send)
    async with running(service) as until:
        await until(lambda: not pending(service))
    levels = [each.levelname for each in caplog.records if "send: call" in each.getMessage()]
    assert levels.count("WARNING") == 3


@sync_only
async def test_a_lease_excludes_other_workers_and_a_late_one_cannot_shorten_it(service):
    service.app.after_commit(name="other", lease=0.001)(lambda: None)
    await committing(service)(service.app.after_commit(lease=3_600)(lambda: None))
    registry = registry_of(service.app)
    queue = CallQueue(registry.outbox, registry.functions.values())
    late = run(queue.claim(list(registry.functions)))
    assert run(queue.claim(list(registry.functions))) is None
    service.plain_db.saferetry_outbox.update_one({}, {"$set": {"due": LONG_AGO}})
    current = run(queue.claim(list(registry.functions)))
    run(queue.postpone(late, "ValueError"))
    assert pending(service) == [current]


@sync_only
async def test_calls_of_other_apps_and_of_unknown_functions_wait(service):
    commit = committing(service)
    for app, name in [
        (App("other", service.client), "send"),
        (App(service.app.name, service.client), "newer"),
        (service.app, "send"),
    ]:
        await commit(app.after_commit(name=name)(lambda: None))
    async with running(service) as until:
        await until(lambda: not pending(service, app=service.app.name, call="send"))
    assert len(pending(service, attempts=0)) == 2
    assert service.app.backlog()["calls"] == 1


@pytest.mark.parametrize("command", ["findAndModify", "delete"])
async def test_workers_wait_out_an_outage_and_lost_replies(service, admin, command):
    sent = []
    await committing(service)(service.app.after_commit(lease=3_600)(lambda: sent.append(1)))
    with fail_command(admin, app_name=service.app.name, commands=[command], errorCode=13) as end:
        async with running(service) as until:
            await until(lambda: "Unauthorized" in str(service.app.status().problems))
            assert service.app.status().live
            service.proxy.arm(command=command, times=2)
            end()
            await until(lambda: not pending(service) and service.app.status())
    assert sent == [1]


@sync_only
async def test_a_failed_call_that_cannot_be_postponed_runs_again_after_its_lease(service, admin):
    keys = []
    refusal = fail_command(admin, app_name=service.app.name, commands=["update"], errorCode=13)

    @service.app.after_commit(lease=3_600)
    def send(idempotency_key):
        keys.append(idempotency_key)
        if len(keys) == 1:
            raise OSError

    await committing(service)(send)
    with refusal:
        async with running(service) as until:
            await until(lambda: any(each.command_name == "update" for each in service.log.failures))
            (call,) = pending(service, error=None)
            service.plain_db.saferetry_outbox.update_one({}, {"$set": {"due": LONG_AGO}})
            await until(lambda: not pending(service))
    assert keys == 2 * [call["id"]]


@sync_only
async def test_an_argument_that_is_nested_too_deeply_within_a_dbref_is_refused(service):
    nested = []
    for _ in range(110):
        nested = [nested]
    send = service.app.after_commit(lambda _reference: None)
    with pytest.raises(ValueError, match="nested deeper"):
        await committing(service)(send, DBRef("orders", 7, lines=nested))
    assert not pending(service)


@sync_only
async def test_sys_exit_ends_the_run_and_keeps_the_call(service):
    await committing(service)(service.app.after_commit(lambda: sys.exit("enough")))
    with pytest.raises(SystemExit, match="enough"):
        await asyncio.to_thread(service.app.run)
    assert pending(service)


@pytest.mark.parametrize(
    "error", [asyncio.CancelledError(), BaseExceptionGroup("", [asyncio.CancelledError()])]
)
async def test_a_cancellation_within_a_call_is_retried(service, error):
    errors = [error]

    @service.app.after_commit
    def send():
        if errors:
            raise errors.pop()

    await committing(service)(send)
    async with running(service) as until:
        await until(lambda: not pending(service))
    assert (errors, pending(service)) == ([], [])


async def test_type_decoders_apply_to_the_arguments_alone(service):
    service.client_options["type_registry"] = DISTORTING_REGISTRY
    service.connect()
    received = []

    @service.app.after_commit
    def send(text, *, idempotency_key):
        received.append((text, idempotency_key))

    await committing(service)(send, text="book")
    (call,) = pending(service)
    assert (await done(service.app.backlog()))["calls"] == 1
    async with running(service) as until:
        await until(lambda: received)
    assert (received, pending(service)) == ([("BOOK", call["id"])], [])


@sync_only
async def test_a_call_that_outlives_its_lease_or_the_run_is_logged(service, caplog):
    started = threading.Event()
    release = threading.Event()

    @service.app.after_commit(name="send", lease=1e-6)
    def send():
        started.set()
        release.wait(TIMEOUT)

    await committing(service)(send)
    async with running(service, shutdown_timeout=0.1) as until:
        await until(started.is_set)
    assert f"cut short the after-commit call send ({pending(service)[0]['id']})" in caplog.text
    release.set()
    eventually(lambda: not pending(service), TIMEOUT)
    assert "longer than its lease" in caplog.text


def test_run_refuses_an_async_client_whose_event_loop_has_ended(mongod, database_name):
    app = App("shop", AsyncMongoClient(mongod.uri), database=database_name)
    app.after_commit(lambda: None)
    with asyncio.Runner() as runner:
        runner.run(app.client.aconnect())
        watchdog = threading.Timer(5, app.stop)
        watchdog.start()
        try:
            with pytest.raises(ConfigurationError, match="event loop"):
                app.run()
        finally:
            watchdog.cancel()
            runner.run(app.client.close())


def live_until(moment, uri, database):
    """Place an order and deliver its mail, but get SIGKILL at this moment, or else SIGTERM."""
    sys.modules["confluent_kafka"] = None  # as if it were not installed
    app = App("shop", MongoClient(uri), database=database)

    def reach(current):
        if current == moment:
            os.kill(os.getpid(), signal.SIGKILL)

    @app.after_commit(lease=0.2)
    def send(placed_by, idempotency_key):
        reach("before the effect")
        app.client[database].mails.insert_one({"placed_by": placed_by, "key": idempotency_key})
        reach("after the effect")
        os.kill(os.getpid(), signal.SIGTERM)

    @app.once(key="order")
    def place(order):
        send(moment)
        reach("before the commit")

    place(7)
    reach("after the commit")
    app.run()


def test_a_call_survives_sigkill_at_every_step(processes, mongod, admin, database_name):
    kills = ["before the commit", "after the commit", "before the effect", "after the effect"]
    for moment in [*kills, None]:
        arguments = (moment, mongod.uri, database_name)
        process = processes.Process(target=live_until, args=arguments, daemon=True)
        process.start()
        process.join(TIMEOUT)
        assert process.exitcode == (-signal.SIGKILL if moment else 0)
    first, second = admin[database_name].mails.find({}, {"_id": False})
    assert first == second
    assert first["placed_by"] == "after the commit"
    assert admin[database_name].saferetry_outbox.find_one() is None


def test_unsuitable_functions_are_refused_at_decoration():
    async def coroutine(): ...

    with MongoClient(connect=False) as client:
        app = App("shop", client, database="shop")
        app.after_commit(name="taken")(lambda: None)
        for function, options, reason in [
            (lambda: None, {"name": "taken"}, "already"),
            (lambda: None, {"lease": 0}, "positive"),
            (lambda: (yield), {}, "generator"),
            (lambda self: None, {}, "method"),
            (lambda idempotency_key, order: None, {}, "by name"),
            (coroutine, {}, "AsyncMongoClient"),
            ("name", {}, "decorates functions"),
        ]:
            with pytest.raises(ConfigurationError, match=reason):
                app.after_commit(**options)(function)
