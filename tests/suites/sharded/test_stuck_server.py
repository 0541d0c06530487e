"""Once a call has raised, the server runs no copy of its write, and a newer value survives.

A document stays locked. The application tries a write four times, and then stores newer values.
An `update_many` or `delete_many` cannot be stopped, so its four tries leave one copy.

Each kind of write runs on a replica set and through mongos, plain and in a handler, with a socket
timeout and with a deadline. `make test-slow` runs the plain writes with a socket timeout. The long
suite `tables` runs the other cells, which need an idle machine. The known exception is a plain
write without the shard key, which can outlive its call.

When many writes are blocked, MongoDB 8.3 stops some of them up to half a second before their
`maxTimeMS`. A call that raises early therefore fails the table only if its copy is still running.
"""

import time
from contextlib import suppress
from functools import partial
from itertools import product

import pymongo
import pytest
from pymongo import DeleteOne, ReplaceOne
from pymongo.errors import PyMongoError

from saferetry import Settings
from saferetry._client.driver.operation import WRITE_COMMANDS
from saferetry.errors import RetryRefusedError
from tests.suites.sharded.cells import (
    ASSIGNMENT,
    MULTI_WRITES,
    Caller,
    Cell,
    Documents,
    document,
    kinds_on,
    side_by_side,
    site,
)
from tests.support import CommandLog, eventually
from tests.support.sessions import abort_transactions

__all__ = ["site"]

pytestmark = [
    pytest.mark.server,
    pytest.mark.slow,  # keeps a sharded cluster busy, or waits for it
]

TRIES = 4
# As with the recommended settings, a write's retry budget is less than three socket timeouts.
# Write conflicts extend a handler's tenfold.
SETTINGS = Settings(retry_ms=800, handler_retry_ms=200)
SOCKET_TIMEOUT = {"socketTimeoutMS": 400}
NO_SOCKET_TIMEOUT = {"socketTimeoutMS": 0}
PLAIN = [Caller("socket timeout", SOCKET_TIMEOUT)]
DEADLINES = [
    Caller("deadline", NO_SOCKET_TIMEOUT, deadline=1.2),
    Caller("socket timeout and deadline", SOCKET_TIMEOUT, deadline=1.0),
]
HANDLERS = [
    Caller("handler with a socket timeout", SOCKET_TIMEOUT, is_handler=True),
    Caller("handler with a deadline", NO_SOCKET_TIMEOUT, deadline=1.2, is_handler=True),
]
# Seconds for a busy server to notice that a limit has passed. A copy without one stays for ever.
GRACE = 15.0


def can_be_stopped(site, cell):
    """Return false for the known problem: mongos retries such a write in spite of its limit."""
    return cell.caller.is_handler or not (site.is_sharded and "without shard key" in cell.kind)


def copies(site, cells):
    """Return the names of the cells of which a server is running a write."""
    names = {cell.app_name: str(cell) for cell in cells}
    is_write = [{f"command.{name}": {"$exists": True}} for name in (*WRITE_COMMANDS, "q")]
    pipeline = [
        {"$currentOp": {"allUsers": True, "localOps": True}},
        {"$match": {"appName": {"$in": list(names)}, "active": True, "$or": is_write}},
    ]
    found = (each for server in site.servers for each in server.admin.aggregate(pipeline))
    return sorted({names[each["appName"]] for each in found})


async def try_in_vain(site, cell):
    """Return what was wrong with the tries of a write that cannot succeed."""
    await cell.warm_up()
    faults = set()
    tries = 0
    while tries < TRIES:
        cell.log.clear()
        started = time.monotonic()
        with suppress(PyMongoError, RetryRefusedError):
            await cell.call()
            faults.add("returned")
        milliseconds = 1000 * (time.monotonic() - started)
        # On a busy machine, a call can end before it has sent anything.
        tries += bool(cell.log.sends(*WRITE_COMMANDS))
        limits = [each.get("maxTimeMS", 0) for each in cell.log.unanswered(*WRITE_COMMANDS)]
        # A busy machine only makes a call longer. The server rejects a transaction's write at once.
        is_early = not cell.caller.is_handler and milliseconds < 0.95 * max(limits, default=0)
        # When many writes are blocked, MongoDB 8.3 stops them up to half a second early.
        if is_early and can_be_stopped(site, cell) and copies(site, [cell]):
            faults.add("raised while its copy was running")
    return faults


def store_newer_values(site, cells):
    """Overwrite the documents that are not locked on purpose.

    On a busy machine, a handler's first statement can arrive after its session was killed. Its
    transaction never commits, but would keep its locks for the site's ten minutes.
    """
    requests = []
    for cell in cells:
        keys = cell.documents
        requests += [ReplaceOne({"k": k}, document(k, "new"), upsert=True) for k in keys.others]
        requests.append(DeleteOne({"k": keys.absent}))

    def store():
        for server in site.servers:
            abort_transactions(server, appName={"$in": [cell.app_name for cell in cells]})
        try:
            with pymongo.timeout(GRACE):
                return site.collection.bulk_write(requests, ordered=False)
        except PyMongoError as exc:
            if not exc.timeout:
                raise
            return None

    eventually(store, 4 * GRACE)


@pytest.mark.usefixtures("patient_handshakes")
@pytest.mark.parametrize(
    "callers",
    [
        pytest.param(PLAIN, id="socket timeout"),
        pytest.param(DEADLINES, id="deadlines", marks=pytest.mark.whole_table),
        pytest.param(HANDLERS, id="handlers", marks=pytest.mark.whole_table),
    ],
)
async def test_call_that_has_raised_leaves_no_copy_to_undo_a_newer_write(api, site, callers):
    cells = [
        Cell(kind, caller, Documents(number), CommandLog())
        for number, (kind, caller) in enumerate(product(kinds_on(site), callers))
    ]
    stoppable = [cell for cell in cells if can_be_stopped(site, cell)]
    collection = site.collection
    collection.insert_many(each for cell in cells for each in cell.documents.initial())
    for cell in cells:
        cell.connect(api, site, SETTINGS, ASSIGNMENT)

    with collection.database.client.start_session() as session, session.start_transaction():
        for cell in cells:
            cell.documents.lock(collection, session)
        faults = await side_by_side(api, cells, partial(try_in_vain, site))
        with suppress(AssertionError):
            eventually(lambda: not copies(site, stoppable), GRACE)
        for name in copies(site, stoppable):
            faults[name].add("left a copy running")
        store_newer_values(site, cells)
    eventually(lambda: not copies(site, cells))

    found = collection.find().to_list()
    for cell in stoppable:
        newer = [document(key, "new") for key in cell.documents.stored]
        if cell.documents.contents(found) != cell.documents.contents(newer):
            faults[str(cell)].add("undid a newer write")
    assert {name: each for name, each in faults.items() if each} == {}


@pytest.mark.usefixtures("patient_handshakes")
async def test_tries_of_a_multi_document_write_leave_one_copy(api, site):
    def sessions(cell):
        query = {"appName": cell.app_name, "active": True, "op": {"$ne": "none"}}
        query |= {"lsid": {"$exists": True}, "command.aggregate": {"$exists": False}}
        pipeline = [{"$currentOp": {"allUsers": True, "localOps": True}}, {"$match": query}]
        return {each["lsid"]["id"] for each in site.servers[0].admin.aggregate(pipeline)}

    async def try_and_count_copies(cell):
        await cell.warm_up()
        for _ in range(TRIES):
            with pytest.raises(PyMongoError) as raised:
                await cell.call()
            assert raised.value.timeout or raised.value.error.timeout
        return len(sessions(cell))

    callers = [*PLAIN, Caller("socket timeout and deadline", SOCKET_TIMEOUT, deadline=30)]
    cells = [
        Cell(kind, caller, Documents(number), CommandLog())
        for number, (kind, caller) in enumerate(product(kinds_on(site, MULTI_WRITES), callers))
    ]
    collection = site.collection
    collection.insert_many(each for cell in cells for each in cell.documents.initial())
    for cell in cells:
        cell.connect(api, site, SETTINGS, ASSIGNMENT)

    with collection.database.client.start_session() as session, session.start_transaction():
        for cell in cells:
            cell.documents.lock(collection, session)
        counts = await side_by_side(api, cells, try_and_count_copies)
    eventually(lambda: not copies(site, cells))
    assert counts == dict.fromkeys(map(str, cells), 1)
