"""Any sequence of writes gives the results and the data of undisturbed plain PyMongo.

EQUIVALENCE_EXAMPLES and EQUIVALENCE_SEED select a longer or a different run.

The sequences run in and outside handlers, with and without lost replies. A test fails if PyMongo
has a public method that is not classified.
"""

import asyncio
import inspect
from collections.abc import Callable, Iterator
from typing import Any

import pymongo
import pytest
from hypothesis import HealthCheck, Phase, given, seed, settings
from hypothesis import strategies as st
from pymongo.asynchronous.collection import AsyncCollection
from pymongo.collection import Collection
from pymongo.errors import PyMongoError

from saferetry.errors import TransactionUsageError
from tests.suites.equivalence.calls import (
    ATLAS_ONLY,
    COLLECTION_WRITES,
    DOCUMENT_WRITES,
    NOT_WRITES,
    Call,
    sequences,
)
from tests.suites.equivalence.comparison import EXAMPLES, SEED, comparable, text
from tests.support import random_name
from tests.support.driving import Api, done
from tests.support.service import Service

pytestmark = pytest.mark.slow  # makes hundreds of calls

TXN_NUMBER = b"\x12txnNumber\x00"  # the name of a 64-bit integer in BSON


@pytest.fixture
def runner() -> Iterator[asyncio.Runner]:
    """One event loop for all examples of a test."""
    with asyncio.Runner() as runner:
        yield runner


@pytest.fixture(params=["sync", "async"])
def service(request, runner, proxy, admin, database_name) -> Iterator[Service]:
    api = Api(request.param)
    yield Service(api, proxy(), admin, database_name)
    runner.run(api.close())


@pytest.fixture
def for_all(request, runner) -> Callable[..., None]:
    """Run a coroutine function for examples of a strategy, with a seed for each test."""

    def run(strategy: Any, check: Any, examples: int = EXAMPLES) -> None:
        @seed(f"{SEED} {request.node.name}")
        @settings(
            max_examples=examples,
            deadline=None,
            database=None,
            phases=[Phase.generate],  # shrinking takes minutes, and a failure names its call
            suppress_health_check=list(HealthCheck),
        )
        @given(strategy)
        def test(example: Any) -> None:
            runner.run(check(example))

        test()

    return run


async def outcome(call: Call, database: Any) -> Any:
    try:
        return comparable(await done(call(database)))
    except PyMongoError as exc:
        return comparable(exc)


def reset(database: Any) -> None:
    for name in "cd":
        database[name].delete_many({})
        database[name].insert_many(
            {"_id": n, "n": n % 2, "name": "ann", "tags": [1, 2]} for n in range(4)
        )


def stored(database: Any) -> list[str]:
    return sorted(f"{name} {text(document)}" for name in "cd" for document in database[name].find())


@pytest.mark.parametrize("losses", [0, 4], ids=["undisturbed", "lost replies"])
@pytest.mark.parametrize("is_decorated", [False, True], ids=["import only", "decorated"])
def test_document_writes_match_plain_pymongo(service, for_all, is_decorated, losses, monkeypatch):
    # An example may repeat a failed multi-document write of an earlier one, which is refused.
    monkeypatch.setattr("saferetry._client.retry.guard.multi_write.REFUSAL_WINDOW", 0)
    hits = []

    async def check(example: tuple[list[Call], set[str]]) -> None:
        calls, disturbed = example
        reset(service.plain_db)
        expected = [await outcome(call, service.plain_db) for call in calls]
        expected_data = stored(service.plain_db)
        reset(service.plain_db)

        async def work(key: str) -> None:
            for call, plain in zip(calls, expected, strict=True):
                if call.method in disturbed and (is_decorated or call.has_repeatable_reply):
                    service.proxy.arm(TXN_NUMBER, times=2)
                actual = await outcome(call, service.db)
                hits.append(service.proxy.hits)
                service.proxy.recover()
                assert actual == plain, f"{call}\ngave     {actual}\nexpected {plain}"

        service.runs = 0
        await done(
            (service.once(name=random_name("work"))(work) if is_decorated else work)(
                random_name("key")
            )
        )
        assert stored(service.plain_db) == expected_data
        assert service.runs == is_decorated

    disturbed = st.permutations(list(DOCUMENT_WRITES)).map(lambda names: set(names[:losses]))
    for_all(st.tuples(sequences(DOCUMENT_WRITES), disturbed), check)
    assert any(hits) == bool(losses)


def test_collection_writes_match_plain_pymongo(service, for_all):
    async def run(calls: list[Call], database: Any) -> list[Any]:
        service.plain_db.client.drop_database(database.name)
        reset(service.plain_db)
        history = []
        for call in calls:
            result = await outcome(call, database)
            if isinstance(result, dict):  # `rename` returns the server's reply
                result = result["ok"]
            indexes = service.plain_db.c.index_information()
            history.append((call.method, result, indexes, stored(service.plain_db)))
        return history

    async def check(calls: list[Call]) -> None:
        assert await run(calls, service.db) == await run(calls, service.plain_db)

    for_all(sequences(COLLECTION_WRITES), check, max(1, EXAMPLES // 3))


def test_collection_writes_in_a_handler_create_an_index_or_fail_without_effect(service, for_all):
    async def check(calls: list[Call]) -> None:
        reset(service.plain_db)
        before = stored(service.plain_db)

        @service.once(name=random_name("handle"))
        async def handle(key: str, position: int) -> None:
            await done(calls[position](service.db))

        for position, call in enumerate(calls):
            if "create_index" in call.method:
                service.plain_db.c.drop_indexes()
                await done(handle(random_name("key"), position))
                assert len(service.plain_db.c.index_information()) == 2
            else:
                with pytest.raises((PyMongoError, TransactionUsageError)):
                    await done(handle(random_name("key"), position))
            assert stored(service.plain_db) == before, call

    for_all(sequences(COLLECTION_WRITES), check, max(1, EXAMPLES // 6))


@pytest.mark.parametrize(
    "cls", [pymongo.MongoClient, pymongo.AsyncMongoClient, Collection, AsyncCollection]
)
def test_every_public_method_is_classified(cls):
    owner = "client" if "Client" in cls.__name__ else "collection"
    public = {f"{owner}.{name}" for name, _ in inspect.getmembers(cls, callable) if name[0] != "_"}
    assert not public - {*DOCUMENT_WRITES, *COLLECTION_WRITES, *ATLAS_ONLY, *NOT_WRITES}
