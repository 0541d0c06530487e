"""What PyMongo completes on a slow server within its two sends, saferetry completes too.

The server needs more than one socket timeout for a write, and less than two. The documents must end
as they do when plain PyMongo sends the same write to a healthy server.

The cells are formed and selected as in `test_stuck_server.py`. The known exceptions are plain
writes through mongos: an upsert without the shard key raises, and so does an ordered bulk write
with a gap that cannot be settled.
"""

import time
from contextvars import Context
from itertools import product

import pytest
from pymongo.errors import PyMongoError

from saferetry import Settings
from saferetry._client.driver.operation import WRITE_COMMANDS
from tests.suites.sharded.cells import (
    CHANGE,
    WRITES,
    Caller,
    Cell,
    Documents,
    kinds_on,
    side_by_side,
    site,
)
from tests.support import PATIENCE, CommandLog

__all__ = ["site"]

pytestmark = [
    pytest.mark.server,
    pytest.mark.slow,  # keeps a sharded cluster busy, or waits for it
]

SOCKET_TIMEOUT = 1.0  # seconds
PATIENCE_MS = int(1000 * PATIENCE)
SETTINGS = Settings(retry_ms=PATIENCE_MS, handler_retry_ms=PATIENCE_MS)
OPTIONS = {"socketTimeoutMS": int(1000 * SOCKET_TIMEOUT), "serverSelectionTimeoutMS": PATIENCE_MS}
PLAIN = [Caller("socket timeout", OPTIONS)]
OTHERS = [
    Caller("deadline", OPTIONS, deadline=PATIENCE),
    Caller("handler", OPTIONS, is_handler=True),
]
# Unlike a stall, this work begins again whenever the server has stopped it.
SLOW_FILTER = {"$where": f"sleep({1500 * SOCKET_TIMEOUT}) || true"}

# Outside a handler and through mongos, these can raise with an unknown outcome, as the manual says.
STORED_BUT_RAISING = {"redelivered events", "upserts without shard key"}
STOPPED = {"upsert without shard key"}


class Stall(CommandLog):
    """Holds a lock until the client has given up on the first send, and sends another command."""

    def __init__(self):
        super().__init__()
        self._session = None
        self._first_sent = None

    def begin(self, collection, documents):
        self._session = collection.database.client.start_session()
        self._session.start_transaction()
        documents.lock(collection, self._session)

    def started(self, event):
        if self._first_sent is None and event.command_name in WRITE_COMMANDS:
            self._first_sent = time.monotonic()
        elif self._first_sent and time.monotonic() - self._first_sent > 0.9 * SOCKET_TIMEOUT:
            self.end()

    def end(self):
        if self._session is not None:
            Context().run(self._session.end_session)  # without the timeout of that command


def can_be_slow(site, kind):
    """Return whether a write has a filter in which the server accepts `$where`."""
    return "insert" not in kind and not (site.is_sharded and "without shard key" in kind)


async def outcome_of(cell):
    await cell.warm_up()
    try:
        await cell.call()
    except PyMongoError as exc:
        is_unknown = any("may have taken effect" in each for each in getattr(exc, "__notes__", ()))
        return "unknown outcome" if is_unknown else repr(exc)
    finally:
        cell.log.end()
    return "returned"


@pytest.mark.usefixtures("patient_handshakes")
@pytest.mark.parametrize(
    ("slowness", "callers"),
    [
        pytest.param("stall", PLAIN, id="stall"),
        pytest.param("stall", OTHERS, id="stall, other callers", marks=pytest.mark.whole_table),
        pytest.param(
            "slow statement", PLAIN + OTHERS, id="slow statement", marks=pytest.mark.whole_table
        ),
    ],
)
async def test_write_that_pymongo_would_complete_is_completed(api, site, slowness, callers):
    collection = site.collection
    kinds = [kind for kind in kinds_on(site) if slowness == "stall" or can_be_slow(site, kind)]
    condition = None if slowness == "stall" else SLOW_FILTER
    healthy = {kind: Documents(number) for number, kind in enumerate(kinds)}
    cells = [
        Cell(kind, caller, Documents(number, condition), Stall())
        for number, (kind, caller) in enumerate(product(kinds, callers), start=len(healthy))
    ]
    everyones = [*healthy.values(), *(cell.documents for cell in cells)]
    collection.insert_many(each for documents in everyones for each in documents.initial())
    collection.create_index("k")  # so that only the one document meets the slow filter
    collection.create_index("tag")
    for kind, documents in healthy.items():
        WRITES[kind](collection, documents, CHANGE)
    for cell in cells:
        cell.connect(api, site, SETTINGS, CHANGE)
        if slowness == "stall":
            cell.log.begin(collection, cell.documents)

    outcomes = await side_by_side(api, cells, outcome_of)

    found = collection.find().to_list()
    faults = {}
    for cell in cells:
        outcome = outcomes[str(cell)]
        is_stored = cell.documents.contents(found) == healthy[cell.kind].contents(found)
        allowed = [("returned", True)]
        if site.is_sharded and not cell.caller.is_handler:
            if cell.kind in STORED_BUT_RAISING | STOPPED:
                allowed.append(("unknown outcome", True))
            if cell.kind in STOPPED:
                allowed.append(("unknown outcome", False))
        if (outcome, is_stored) not in allowed:
            faults[str(cell)] = (outcome, "stored" if is_stored else "not stored as by PyMongo")
    assert faults == {}
