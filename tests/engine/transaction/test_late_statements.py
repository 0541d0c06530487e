"""A first statement that reaches a replica set after its call has ended opens no transaction."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pymongo
import pytest
from bson.errors import InvalidDocument
from pymongo.errors import OperationFailure

from tests.support import PATIENCE, Fault, Proxy, eventually, random_name
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.secure_mongod import root
from tests.support.service import Service, async_only

__all__ = ["root"]

pytestmark = pytest.mark.both_runners

TRANSACTION_TOO_OLD = 225
STATEMENTS = {
    "write": lambda orders: orders.update_one({"_id": "late"}, {"$inc": {"n": 1}}),
    "read": lambda orders: orders.find_one({"_id": "late"}),
}


@pytest.fixture
def interrupting_signal():
    """Let SIGUSR1 cancel a sync call."""

    def interrupt(*_):
        raise asyncio.CancelledError

    before = signal.signal(signal.SIGUSR1, interrupt)
    yield
    signal.signal(signal.SIGUSR1, before)


async def cancel_in_flight(service, statement, *, is_first=True):
    """Cancel a call while the network holds its statement back, and return that command."""
    loop, has_ended = asyncio.get_running_loop(), threading.Event()

    @service.once()
    async def handle(key):
        if not is_first:
            await service.insert(key)
        await done(statement(service.db.c))

    async def call():
        await done(handle("k"))

    def hold(_name, frame):
        if b"late\0" not in frame:
            return None
        if service.api.is_async:
            loop.call_soon_threadsafe(task.cancel)
        else:
            os.kill(os.getpid(), signal.SIGUSR1)
        has_ended.wait(PATIENCE)
        return Fault("cut")

    service.proxy.follow(hold)
    task = asyncio.ensure_future(call())
    await asyncio.wait([task])
    has_ended.set()
    assert task.cancelled(), task.exception()
    eventually(lambda: service.proxy.hits)
    sent = service.log.commands("update", "find")  # PyMongo 4.17 reports no cancellation
    [command] = [each for each in sent if "c" in each.values()]
    return command


def assert_rejected(client, command):
    """Deliver a command as it is. `Database.command` would replace its session."""
    with (
        client._conn_for_writes(None, "late") as connection,
        pytest.raises(OperationFailure) as raised,
    ):
        connection.command(command["$db"], command)
    assert raised.value.code == TRANSACTION_TOO_OLD


@pytest.mark.usefixtures("interrupting_signal")
@pytest.mark.parametrize("statement", STATEMENTS.values(), ids=STATEMENTS)
async def test_first_statement_of_a_cancelled_call_is_shut_out(service, statement):
    command = await cancel_in_flight(service, statement)
    assert_rejected(service.plain_db.client, command)

    @service.once()
    async def store(key):
        await service.insert(key)

    await done(store("next"))
    assert service.stored() == ["next"]


@async_only
@pytest.mark.server
async def test_shutting_out_needs_no_privilege(api, root):
    name = random_name("shop")
    granted = {
        "c": ["update"],
        "saferetry_records": ["find", "insert", "createIndex", "listIndexes"],
    }
    privileges = [
        {"resource": {"db": name, "collection": collection}, "actions": actions}
        for collection, actions in granted.items()
    ]
    root[name].command("createRole", name, privileges=privileges, roles=[])
    root[name].command("createUser", name, pwd="secret", roles=[name])
    login = {"username": name, "password": "secret", "authSource": name}
    with Proxy(root.address[1]) as own_proxy:
        service = Service(api, own_proxy, root, name, **login)
        command = await cancel_in_flight(service, STATEMENTS["write"])
    with pymongo.MongoClient(*root.address, directConnection=True, **login) as client:
        assert_rejected(client, command)


@pytest.mark.usefixtures("interrupting_signal")
async def test_cancellation_does_not_wait_for_a_change_of_the_collection(service):
    admin = service.plain_db.client
    service.plain_db.c.insert_one({})

    def is_waiting():
        query = {
            "command.collMod": "c",
            "ns": {"$regex": f"^{service.plain_db.name}"},
            "waitingForLock": True,
        }
        return admin.admin.command("currentOp", **query)["inprog"]

    with (
        ThreadPoolExecutor(1) as threads,
        admin.start_session() as blocker,
        blocker.start_transaction(),
    ):
        service.plain_db.c.insert_one({}, session=blocker)
        threads.submit(service.plain_db.command, "collMod", "c", validationLevel="moderate")
        eventually(is_waiting)
        command = await cancel_in_flight(service, STATEMENTS["write"])
        assert is_waiting()
    [failure] = [each.failure for each in service.log.failures if each.command_name == "aggregate"]
    assert "array" in failure["errmsg"]  # and not a timeout
    assert_rejected(admin, command)


@pytest.mark.usefixtures("interrupting_signal")
async def test_cancellation_of_a_later_statement_sends_nothing_more(service):
    await cancel_in_flight(service, STATEMENTS["write"], is_first=False)
    assert service.log.names()[-2:] == ["update", "killSessions"]


@pytest.mark.parametrize("value", [1, object()], ids=["answered", "unencodable"])
async def test_call_that_fails_sends_nothing_more(service, value):
    @service.once()
    async def handle(key):
        await service.insert(key, value=value)
        raise HandlerError

    with pytest.raises((HandlerError, InvalidDocument)):
        await done(handle("k"))
    assert service.log.sends("aggregate") == 0


async def test_call_that_has_resent_its_first_statement_sends_nothing_more(service):
    @service.once()
    async def handle(key):
        await service.insert("lost")
        raise HandlerError

    service.proxy.arm(b"lost\0")
    with pytest.raises(HandlerError):
        await done(handle("k"))
    assert (service.log.sends("insert"), service.log.sends("aggregate")) == (2, 0)
