"""The server is the mock's oracle: each program agrees with it, warns, or is a known gap.

Each runs outside a handler, committed and rolled back. A mark that no longer applies fails too.
"""

import warnings

import pytest
import pytest_asyncio
from pymongo import results

from saferetry.testing import AsyncMockClient, MockClient
from tests.support import random_name
from tests.support.driving import Api, done
from tests.tools.testing.conftest import Shop
from tests.tools.testing.programs import ITEMS, PROGRAMS, stop_mongoengine

MODES = ("outside", "committed", "rolled back")
COUNTS = ("matched_count", "modified_count")
RESULT_FIELDS = {
    results.InsertOneResult: ("inserted_id",),
    results.InsertManyResult: ("inserted_ids",),
    results.UpdateResult: (*COUNTS, "upserted_id"),
    results.DeleteResult: ("deleted_count",),
    results.BulkWriteResult: (*COUNTS, "inserted_count", "deleted_count", "upserted_ids"),
}


class DeclinedError(Exception):
    """Rolls a handler back."""


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def servers(mongod):
    """A shop for each API. The programs share them, because a new one is slow to set up."""
    apis = {name: Api(name) for name in ("sync", "async")}
    database = random_name("test")
    shops = {name: Shop(api, api.client(mongod.uri), database) for name, api in apis.items()}
    yield shops
    stop_mongoengine()
    shops["sync"].client.drop_database(database)
    for api in apis.values():
        await api.close()


async def result_of(program, db):
    result = await done(program.run(db))
    if hasattr(result, "to_list"):
        return await done(result.to_list())
    if fields := RESULT_FIELDS.get(type(result)):
        return {field: getattr(result, field) for field in fields}
    return result


async def observe(shop, program, mode):
    """Return the program's result, the call's error, and the documents in their natural order."""
    outcome = {}

    async def work(key):
        outcome["result"] = await result_of(program, shop.db)
        if mode == "rolled back":
            raise DeclinedError

    for name in ("items", "orders"):
        await done(shop.db[name].delete_many({}))
    await done(shop.db.items.insert_many(ITEMS))
    if program.prepare:
        await done(program.prepare(shop.db))
    call = work if mode == "outside" else shop.once(name=random_name("handler"))(work)
    try:
        await done(call("order-1"))
    except Exception as exc:  # noqa: BLE001 - the error's type is part of the outcome
        outcome["error"] = type(exc)
    for name in ("items", "orders"):
        outcome[name] = await done(shop.db[name].find().to_list())
    return outcome


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("name", "api"), [(name, api) for name, each in PROGRAMS.items() for api in each.apis]
)
async def test_program_has_its_verdict(servers, name, api):
    program = PROGRAMS[name]
    on_server = servers[api]
    in_memory = Shop(on_server.api, AsyncMockClient() if api == "async" else MockClient(), "test")
    expected = {mode: await observe(on_server, program, mode) for mode in MODES}
    if program.prepare:
        await done(on_server.db.items.drop_indexes())
        await done(on_server.db.orders.drop_indexes())

    observed = {}
    for mode in MODES:
        with warnings.catch_warnings(record=True) as caught:
            warnings.filterwarnings("always", "Unlike the mock", UserWarning)
            observed[mode] = await observe(in_memory, program, mode)
        assert bool(caught) == (program.verdict == "warns")

    if program.verdict == "agrees":
        assert observed == expected
        # A mistake in the program itself would agree too.
        assert expected["outside"].get("error") not in (AttributeError, NameError, TypeError)
    else:
        assert observed["outside"] != expected["outside"], "the mark no longer applies"
        assert observed["rolled back"]["items"] == expected["rolled back"]["items"]
    if program.verdict == "warns":
        assert "result" in observed["committed"]
