"""A call leaves no transaction or cursor on the server, and no statement in memory."""

import traceback
import weakref
from contextlib import nullcontext, suppress
from contextvars import Context
from typing import Any
from uuid import UUID, uuid4

import pytest
from bson import Binary
from pymongo.errors import BulkWriteError, DuplicateKeyError, OperationFailure

from saferetry._base.error_codes import Code
from saferetry._client.retry.client_state import state_of
from saferetry._client.retry.unreleased import kill_later
from tests.support import fail_command
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.service import Service
from tests.support.sessions import open_transactions


def idle_cursors(service: Service) -> int:
    pipeline = [
        {"$currentOp": {"idleCursors": True, "allUsers": True}},
        {"$match": {"type": "idleCursor", "ns": service.db.c.full_name}},
    ]
    admin = service.plain_db.client.admin
    return len(Context().run(lambda: admin.aggregate(pipeline).to_list()))


@pytest.mark.parametrize("code", [Code.WRITE_CONFLICT, Code.TEMPORARILY_UNAVAILABLE])
async def test_a_rejected_abort_does_not_count_as_the_end_of_a_transaction(service, admin, code):
    @service.once()
    async def handle(key):
        await service.insert(key)
        raise HandlerError

    rejected = fail_command(
        admin, app_name=service.app.name, commands=["abortTransaction"], errorCode=code.value
    )
    with rejected, pytest.raises(HandlerError):
        await done(handle("k"))
    assert not open_transactions(admin, service.app.name)


@pytest.mark.parametrize("event", ["replay", "write conflict", "rerun", "abort", "commit"])
async def test_no_cursor_is_left_on_the_server(service, event):
    service.plain_db.c.insert_many({"_id": n} for n in range(10))
    service.plain_db.other.insert_one({"_id": "taken"})
    cursors: list[Any] = []  # so that the driver does not close them

    @service.once()
    async def handle(key: str) -> int:
        cursors.append(service.db.c.find().batch_size(2))
        await done(cursors[-1].next())
        assert idle_cursors(service) > 0
        if event == "rerun" and service.runs == 1:
            Context().run(service.plain_db.c.update_one, {"_id": 0}, {"$set": {"changed": True}})
        if event == "write conflict":
            Context().run(service.plain_db.other.update_one, {}, {"$inc": {"n": 1}})
            await done(service.db.other.update_one({}, {"$inc": {"n": 1}}))
        elif event != "commit":
            for _ in range(5):
                with suppress(DuplicateKeyError):
                    await service.insert("taken", "other")
        await service.insert("new", "other")
        if event == "abort":
            raise HandlerError
        return 0 if event == "commit" else len(await done(cursors[-1].to_list()))

    with pytest.raises(HandlerError) if event == "abort" else nullcontext():
        assert await done(handle("k")) == (0 if event == "commit" else 9)
    assert service.runs == (2 if event == "rerun" else 1)
    await service.wait_until(lambda: idle_cursors(service) == 0)


@pytest.mark.parametrize("method", ["find", "aggregate"])
async def test_only_cursors_of_earlier_replays_are_closed_while_the_handler_runs(service, method):
    service.plain_db.c.insert_many({"_id": n} for n in range(10))

    @service.once()
    async def handle(key: str) -> int:
        cursor = service.db.c.find().batch_size(2)
        if method == "aggregate":
            cursor = await done(service.db.c.aggregate([], batchSize=2))
        await done(cursor.next())
        for _ in range(5):
            with suppress(DuplicateKeyError):
                await service.insert(0)
        await service.insert("new", "other")
        await service.wait_until(lambda: idle_cursors(service) == 1)
        return len(await done(cursor.to_list()))

    assert await done(handle("k")) == 9
    assert service.runs == 1
    assert "getMore" not in [event.command_name for event in service.log.failures]


@pytest.mark.usefixtures("without_cycle_collector")
@pytest.mark.parametrize("event", ["commit", "replay", "bulk replay", "rerun", "error"])
async def test_statements_are_freed_when_the_call_returns(service, event, monkeypatch):
    monkeypatch.setattr(
        "saferetry._engine.transaction.sender.WATCH_AFTER", 0
    )  # as in a slow attempt
    service.plain_db.c.insert_one({"_id": "taken"})
    service.connect(uuidRepresentation="standard")
    references: list[weakref.ref[UUID]] = []

    def tracked() -> UUID:
        """Return a value that the log keeps as it is, because it is immutable."""
        value = uuid4()
        references.append(weakref.ref(value))
        return value

    @service.once()
    async def handle(key: str) -> None:
        await done(service.db.c.find_one({"_id": "taken"}))
        await done(service.db.c.insert_one({"value": tracked()}))
        await done(service.db.c.insert_many([{"value": tracked()}]))
        if event == "rerun" and service.runs == 1:
            Context().run(
                service.plain_db.c.update_one, {"_id": "taken"}, {"$set": {"changed": True}}
            )
        if event == "bulk replay":
            with suppress(BulkWriteError):
                await done(service.db.c.insert_many([{"_id": "taken"}] * 9, ordered=False))
        elif event != "commit":
            with suppress(DuplicateKeyError):
                await service.insert("taken")
        await done(service.db.c.update_one({"_id": "none"}, {"$set": {"value": tracked()}}))
        service.log.clear()  # it holds the commands too
        assert all(reference() is not None for reference in references[-3:])
        if event == "error":
            raise HandlerError

    with pytest.raises(HandlerError) if event == "error" else nullcontext():
        await done(handle("k"))
    service.log.clear()
    assert service.runs == (2 if event == "rerun" else 1)
    assert [reference() for reference in references] == [None] * 3 * service.runs


async def test_unreleased_sessions_are_forgotten_once_the_server_has_ended_them(
    service, driven_clock
):
    sessions = [Binary.from_uuid(uuid4()) for _ in range(3)]
    for session in sessions:
        kill_later(service.client, session)
        driven_clock.advance(50)
    assert list(state_of(service.client).unreleased) == sessions[1:]


async def test_failed_release_is_repeated_only_after_a_backoff(service, admin, driven_clock):
    await service.insert("connected")
    kill_later(service.client, Binary.from_uuid(uuid4()))
    with fail_command(admin, app_name=service.app.name, commands=["killSessions"], errorCode=262):
        for number in range(3):
            await service.insert(number)
    assert service.log.sends("killSessions") == 1
    driven_clock.advance(60)
    await service.insert("later")
    assert service.log.sends("killSessions") == 2


# The pool of PyMongo 4.17 keeps a traceback in the frame that it describes. That cycle holds the
# callers' variables with plain PyMongo too, and saferetry cannot reach it from the error.
@pytest.mark.pymongo_4_18
@pytest.mark.usefixtures("without_cycle_collector")
@pytest.mark.parametrize(
    ("command", "fault"),
    [
        ("update", {"errorCode": 112, "errorLabels": ["TransientTransactionError"]}),
        ("update", {"closeConnection": True}),
        ("commitTransaction", {"errorCode": 251, "errorLabels": ["TransientTransactionError"]}),
        ("commitTransaction", {"errorCode": 50}),
        ("find", {"closeConnection": True}),
    ],
)
@pytest.mark.parametrize("can_replay", [True, False])
async def test_a_swallowed_error_does_not_keep_the_calls_variables(
    service, request, command, fault, can_replay
):
    if not can_replay:
        request.getfixturevalue("replay_disabled")
    service.connect(uuidRepresentation="standard")
    references = []

    @service.once()
    async def handle(key):
        value = uuid4()
        references.append(weakref.ref(value))
        change = {"$inc": {"n": 1}, "$set": {"value": value}}
        await done(service.db.c.update_one({"_id": key}, change, upsert=True))

    async def call(key):
        polled = {key}
        references.append(weakref.ref(polled))
        await done(handle(key))

    await call("first")
    admin, name = service.plain_db.client, service.app.name
    with fail_command(admin, app_name=name, commands=[command], times=2, **fault):
        await call("second")
    service.log.clear()  # it holds the commands too
    assert service.stored("n") == [1, 1]
    assert [reference() for reference in references] == [None] * len(references)


@pytest.mark.pymongo_4_18
@pytest.mark.usefixtures("without_cycle_collector")
@pytest.mark.parametrize("is_in_handler", [True, False])
async def test_a_resent_bulk_write_does_not_keep_its_callers_variables(service, is_in_handler):
    service.connect(uuidRepresentation="standard")
    references = []

    async def store(key):
        value = uuid4()
        references.append(weakref.ref(value))
        await done(service.db.c.insert_many([{"value": value}, {}]))

    service.proxy.arm(command="insert", times=2)
    await done((service.once()(store) if is_in_handler else store)("k"))
    service.log.clear()
    assert [reference() for reference in references] == [None]


@pytest.mark.usefixtures("driven_clock")
async def test_an_error_tracker_sees_the_handlers_variables_after_a_transient_error(service):
    service.connect(handler_retry_ms=50)

    @service.once()
    async def handle(key):
        cents = 1999
        await service.insert(key, cents=cents)

    admin, name = service.plain_db.client, service.app.name
    with (
        fail_command(
            admin,
            app_name=name,
            commands=["insert"],
            errorCode=Code.LOCK_TIMEOUT.value,
            errorLabels=["TransientTransactionError"],
        ),
        pytest.raises(OperationFailure) as raised,
    ):
        await done(handle("k"))
    frames = [frame for frame, _ in traceback.walk_tb(raised.value.__traceback__)]
    assert [each.f_locals["cents"] for each in frames if each.f_code.co_name == "handle"] == [1999]
    assert any(each.f_globals["__name__"].startswith("pymongo.") for each in frames)
