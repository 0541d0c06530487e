"""`ParkCall` and `PostponeCall` in a worker: a partner gets no request that it has declined."""

import asyncio
import datetime as dt
import email.utils
import time
import uuid
from contextlib import ExitStack

import pytest
from bson import Timestamp

from saferetry import events
from saferetry._base.steps import run
from saferetry._worker.outbox.calls.queue import CallQueue
from saferetry._worker.registry import registry_of
from saferetry.errors import ParkCall, PostponeCall
from tests.support import fail_command
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.support.profiler import PAST, profiled
from tests.support.service import async_only, sync_only
from tests.worker.outbox.partner import GONE, OK, busy, post, serving
from tests.worker.outbox.running import committing, pending, running

HOUR = 3_600


@pytest.fixture(autouse=True)
def short_pauses(monkeypatch):
    """Retry at once, so that a call whose instruction is ignored makes many requests."""
    shorten_backoff(monkeypatch, 0.001, "AFTER_COMMIT_CALL", "CALL_QUEUE")
    monkeypatch.setattr("saferetry._worker.outbox.calls.workers._POLL_INTERVAL", 0.01)


@pytest.fixture
def partner():
    with serving() as partner:
        yield partner


@pytest.fixture
def outcomes():
    """The kind and the error of each event about the function `notify`."""
    seen = []

    def note(event):
        if event.handler == "notify":
            seen.append((event.kind, event.error))

    stop = events.listen(note)
    yield seen
    stop()


async def record_webhooks(service, partner, *names, **options):
    @service.app.after_commit(**options)
    @service.api.function
    async def notify(name):
        post(partner.port, name)

    commit = committing(service)
    for name in names:
        await commit(notify, name)
    return lambda name: commit(notify, name)


async def fail_once_with(service, error, **options):
    """Run a call until it has raised this error, and return its document."""

    @service.app.after_commit(**options)
    @service.api.function
    async def notify():
        service.app.stop()
        raise error

    await committing(service)(notify)
    async with running(service) as until:
        await until(lambda: False)
    (call,) = pending(service)
    return call


async def wait_for_polls(service, until, count=5):
    goal = service.log.sends("findAndModify") + count
    await until(lambda: service.log.sends("findAndModify") >= goal)


def is_postponed_by(call, seconds):
    """Return whether a call waits for that long, from some time since its first claim."""
    now = dt.datetime.now(dt.UTC).replace(tzinfo=None)
    return call["first"] <= call["due"] - dt.timedelta(seconds=seconds) <= now


async def test_status_410_parks_the_call_until_it_is_released(service, partner, outcomes, caplog):
    partner.answer = lambda _name: GONE
    await record_webhooks(service, partner, "customer-7")
    async with running(service) as until:
        await until(lambda: outcomes)
        await wait_for_polls(service, until)
        assert partner.requests == {"customer-7": 1}
        (call,) = pending(service, attempts=1, error="ParkCall")
        assert not {"due", "reason"} & call.keys()
        backlog = await done(service.app.backlog())
        assert backlog == {"messages": 0, "calls": 0, "parked": 1, "scheduled": 0, "oldest": None}

        partner.answer = lambda _name: OK
        assert await done(service.app.retry_parked()) == 1
        await until(lambda: not pending(service))
    assert partner.requests == {"customer-7": 2}
    assert outcomes == [("parked", "ParkCall"), ("done", None)]
    assert "ParkCall" in caplog.text
    assert "customer-7" not in caplog.text


async def test_the_text_is_stored_if_details_are_on(service, monkeypatch):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    call = await fail_once_with(service, ParkCall("$unsubscribed"))
    assert (call["error"], call["reason"]) == ("ParkCall", "$unsubscribed")


@pytest.mark.parametrize("form", ["seconds", "date"])
async def test_status_429_postpones_only_that_call(service, partner, outcomes, form):
    date = int(time.time()) + HOUR
    header = str(HOUR) if form == "seconds" else email.utils.formatdate(date, usegmt=True)
    partner.answer = lambda name: busy(header) if name == "busy" else OK
    record = await record_webhooks(service, partner, "busy", "healthy")
    async with running(service, workers=1) as until:
        await record("later")
        await until(lambda: len(outcomes) >= 3)
        await wait_for_polls(service, until)
        assert partner.requests == {"busy": 1, "healthy": 1, "later": 1}
        (call,) = pending(service, attempts=1, error="PostponeCall")
        if form == "seconds":
            assert is_postponed_by(call, HOUR)
        else:  # storing it takes time, which is added
            late = call["due"].replace(tzinfo=dt.UTC).timestamp() - date
            assert -0.002 <= late <= time.time() - (date - HOUR)

        partner.answer = lambda _name: OK
        service.plain_db.saferetry_outbox.update_one({}, {"$currentDate": {"due": True}})
        await until(lambda: not pending(service))
    assert partner.requests["busy"] == 2
    assert sorted(outcomes) == [("again", "PostponeCall")] + [("done", None)] * 3


@pytest.mark.parametrize("header", [None, "soon", "5"])
async def test_the_usual_backoff_applies_if_it_is_longer(service, partner, monkeypatch, header):
    shorten_backoff(monkeypatch, 120, "AFTER_COMMIT_CALL")
    partner.answer = lambda _name: busy(header)
    await record_webhooks(service, partner, "busy")
    async with running(service) as until:
        await until(lambda: pending(service, error="PostponeCall"))
    assert is_postponed_by(pending(service)[0], 120)
    assert partner.requests == {"busy": 1}


@pytest.mark.parametrize("wait", [HOUR + 1, 10**400], ids=["just too long", "beyond any date"])
async def test_a_wait_beyond_retry_for_parks_the_call_now(service, outcomes, wait):
    call = await fail_once_with(service, PostponeCall(wait), retry_for=HOUR)
    assert ("parked" in call, "due" in call, call["error"]) == (True, False, "PostponeCall")
    assert outcomes == [("parked", "PostponeCall")]


async def test_retry_for_counts_from_the_first_attempt(service, partner, outcomes):
    partner.answer = lambda _name: busy("2000")
    await record_webhooks(service, partner, "busy", retry_for=HOUR)
    earlier = {name: {"$subtract": [f"${name}", 2_000_000]} for name in ("due", "first")}
    async with running(service) as until:
        await until(lambda: outcomes)
        service.plain_db.saferetry_outbox.update_one({}, [{"$set": earlier}])
        await until(lambda: len(outcomes) == 2)
    assert outcomes == [("again", "PostponeCall"), ("parked", "PostponeCall")]
    assert partner.requests == {"busy": 2}


@pytest.mark.parametrize(
    ("members", "error", "is_parked"),
    [
        ([ParkCall(), ParkCall()], "ParkCall", True),
        ([ParkCall(), OSError()], "ExceptionGroup", False),
        ([ParkCall(), PostponeCall(60)], "PostponeCall", False),
    ],
)
async def test_a_group_parks_the_call_only_if_all_say_so(service, members, error, is_parked):
    call = await fail_once_with(service, ExceptionGroup("webhooks", members))
    assert (call["error"], "parked" in call) == (error, is_parked)


@async_only
async def test_the_longest_postponement_of_a_task_group_wins(service):
    async def answer(error):
        raise error

    @service.app.after_commit
    async def notify():
        async with asyncio.TaskGroup() as group:
            for error in (PostponeCall(60), OSError(), PostponeCall("3600"), ParkCall()):
                group.create_task(answer(error))

    await committing(service)(notify)
    async with running(service) as until:
        await until(lambda: pending(service, error="PostponeCall"))
    assert is_postponed_by(pending(service)[0], HOUR)


@pytest.mark.parametrize(("answer", "error"), [(GONE, "ParkCall"), (busy("3600"), "PostponeCall")])
async def test_an_instruction_is_stored_once_mongodb_accepts_it(service, partner, answer, error):
    """Otherwise the call would be due again when its lease ends."""
    fault = fail_command(
        service.plain_db.client,
        app_name=service.app.name,
        commands=["update", "findAndModify"],
        errorCode=8,
        times=2,
    )

    def answer_during_a_fault(_name):
        stack.enter_context(fault)
        return answer

    partner.answer = answer_during_a_fault
    await record_webhooks(service, partner, "customer-7")
    with ExitStack() as stack:
        async with running(service) as until:
            await until(lambda: pending(service, error=error, attempts=1))
    assert partner.requests == {"customer-7": 1}


async def claimed_call(service):
    await committing(service)(service.app.after_commit(name="notify")(lambda: None))
    registry = registry_of(service.app)
    queue = CallQueue(registry.outbox, registry.functions.values())
    return queue, run(queue.claim(["notify"]))


@sync_only
async def test_a_late_renewal_neither_shortens_a_postponement_nor_releases_a_call(service):
    queue, call = await claimed_call(service)
    function = registry_of(service.app).functions["notify"]
    assert run(queue.postpone(call, "PostponeCall", at_least=HOUR))
    run(queue.renew(call, function))
    assert is_postponed_by(pending(service)[0], HOUR)

    parked = run(queue.park(call, "ParkCall", None))
    assert not run(queue.renew(call, function))
    assert pending(service) == [parked]


@sync_only
async def test_a_worker_that_has_lost_its_lease_cannot_park_the_call(service):
    queue, late = await claimed_call(service)
    service.plain_db.saferetry_outbox.update_one({}, {"$set": {"due": PAST}})
    current = run(queue.claim(["notify"]))
    assert run(queue.park(late, "ParkCall", None)) is None
    assert pending(service) == [current]


async def test_a_postponed_call_still_ages(service):
    await fail_once_with(service, PostponeCall(HOUR))
    recorded = Timestamp(int(time.time()) - 900, 1)
    service.plain_db.saferetry_outbox.update_one({}, {"$set": {"ts": recorded}})
    backlog = await done(service.app.backlog())
    assert (backlog["calls"], backlog["parked"]) == (1, 0)
    assert backlog["oldest"] >= 899


@pytest.mark.slow
async def test_ten_thousand_postponed_calls_add_no_work_to_the_others(service, partner):
    partner.answer = lambda name: busy(str(HOUR)) if name == "busy" else OK
    record = await record_webhooks(service, partner, "busy")
    async with running(service) as until:
        await until(lambda: pending(service, error="PostponeCall"))
        (postponed,) = pending(service)
        del postponed["_id"]
        outbox = service.plain_db.saferetry_outbox
        outbox.insert_many({**postponed, "id": str(uuid.uuid4())} for _ in range(9_999))
        with profiled(service.plain_db, service.app.name) as operations:
            for number in range(10):
                await record(f"healthy-{number}")
            await until(lambda: partner.requests.total() >= 11)
            await wait_for_polls(service, until)
    claims = [each for each in operations if "findAndModify" in each["command"]]
    assert len(claims) > 10
    assert max(each["docsExamined"] for each in operations) <= 1
    assert max(each["keysExamined"] for each in operations) <= 2
    assert (partner.requests["busy"], outbox.count_documents({})) == (1, 10_000)
