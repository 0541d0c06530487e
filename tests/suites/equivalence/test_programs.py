"""Whole programs behave as with plain PyMongo, except that an unsafe retry is refused.

Each example runs once with each client, beside other examples in threads or tasks.
EQUIVALENCE_EXAMPLES and EQUIVALENCE_SEED select a longer or a different run.

The programs are loaders, pollers, migrations and a job queue, which catch errors and go on.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import pytest
from pymongo import InsertOne, UpdateOne

from saferetry import App, Settings
from saferetry.errors import RetryRefusedError
from saferetry.testing import feed_async
from tests.suites.equivalence.comparison import EXAMPLES, SEED, text
from tests.suites.equivalence.program_run import Run, without_times
from tests.suites.equivalence.programs import CORRECT, RETRIED
from tests.support import Fault, Proxy, random_name
from tests.support.driving import Api, done

pytestmark = pytest.mark.slow  # makes hundreds of calls


class Runs:
    """Creates runs, each with its own client and collection, and injects their faults."""

    def __init__(self, api: Api, proxy: Proxy, database: Any) -> None:
        self._api = api
        self._proxy = proxy
        self._database = database
        self._runs: list[Run] = []

    def inject_faults(self) -> None:
        """Let the proxy follow the runs' faults. The test then fails unless one of them fires."""
        self._proxy.follow(self._fault_for)

    def new(self, seed: str, *, is_plain: bool, is_disturbed: bool = False) -> Run:
        """Return a run. saferetry gives up when PyMongo does, as after a long outage."""
        connect = partial(self._api.client, saferetry=Settings(retry_ms=0))
        client = (self._api.plain_client if is_plain else connect)(
            self._proxy.uri(), socketTimeoutMS=None
        )
        rows = client[self._database.name][random_name("rows")]
        self._runs.append(run := Run(self._api, rows, f"{SEED} {seed}", is_disturbed=is_disturbed))
        return run

    def stored(self, run: Run) -> list[str]:
        """Return the documents of a run."""
        return sorted(text(without_times(each)) for each in self._database[run.rows.name].find())

    async def for_all(self, check: Callable[[int], Awaitable[None]]) -> None:
        """Check the examples side by side."""
        await self._api.run_concurrently(check, EXAMPLES)

    def _fault_for(self, _command: str, frame: bytes) -> Fault | None:
        return next((run.fault for run in self._runs if run.rows.name.encode() in frame), None)


@pytest.fixture
def runs(api, proxy, admin, database_name) -> Runs:
    return Runs(api, proxy(), admin[database_name])


@pytest.mark.parametrize("is_disturbed", [False, True], ids=["healthy", "lost replies"])
@pytest.mark.parametrize("program", CORRECT, ids=lambda program: program.__name__)
async def test_correct_program_matches_plain_pymongo(runs, program, is_disturbed):
    async def check(example: int) -> None:
        new_run = partial(runs.new, f"{program.__name__} {example}", is_disturbed=is_disturbed)
        plain, ours = new_run(is_plain=True), new_run(is_plain=False)
        await program(plain)
        await program(ours)
        assert ours.history == plain.history, f"example {example}"
        assert runs.stored(ours) == runs.stored(plain) != [], f"example {example}"
        assert bool(ours.losses) == is_disturbed

    if is_disturbed:
        runs.inject_faults()
    await runs.for_all(check)


@pytest.mark.parametrize("program", RETRIED, ids=lambda program: program.__name__)
async def test_retry_that_plain_pymongo_applies_twice_is_refused(runs, program):
    async def check(example: int) -> None:
        new_run = partial(runs.new, f"{program.__name__} {example}")
        plain, ours = new_run(is_plain=True), new_run(is_plain=False)
        write = await program(plain)
        assert await plain.step(write)
        once = runs.stored(plain)
        assert await plain.step(write)
        assert runs.stored(plain) != once

        write = await program(ours)
        await ours.as_request(partial(ours.lose_reply, write))
        with pytest.raises(RetryRefusedError):
            await ours.as_request(partial(ours.step, write))
        assert runs.stored(ours) == once, f"example {example}"

    runs.inject_faults()
    await runs.for_all(check)


@pytest.mark.parametrize("failure", ["duplicate", "lost reply"])
async def test_failure_adds_no_work_for_each_value_of_later_batches(runs, failure):
    # Calls elsewhere can be a finalizer's, or those of a handshake that is due just then.
    async def calls_after_failure(run: Run, package: str) -> int:
        def embeddings() -> list[dict[str, Any]]:
            return [{"vector": [run.random.random() for _ in range(64)]} for _ in range(200)]

        batch = embeddings()
        if failure == "duplicate":
            assert not await run.step(partial(run.rows.insert_many, [*batch[:-1], batch[0]]))
        else:
            await run.lose_reply(partial(run.rows.insert_many, batch))
        await done(run.rows.find_one())  # reconnects
        batch, events = embeddings(), []
        previous = sys.getprofile()
        sys.setprofile(
            lambda frame, event, _argument: events.append((event, frame.f_globals.get("__name__")))
        )
        try:
            await done(run.rows.insert_many(batch))
        finally:
            sys.setprofile(previous)
        return sum(event == "call" and str(name).startswith(package) for event, name in events)

    if failure == "lost reply":
        runs.inject_faults()
    plain, ours = (runs.new("embeddings", is_plain=is_plain) for is_plain in (True, False))
    own_calls = await calls_after_failure(ours, "saferetry")
    assert 0 < own_calls < await calls_after_failure(plain, "pymongo")


@pytest.mark.parametrize("failure", ["bad message", "lost reply"])
async def test_consumer_without_a_transaction_stores_what_a_plain_loop_does(api, runs, failure):
    messages = [{"order": n} for n in range(4)]

    async def store(run: Run, message: dict[str, int]) -> None:
        order = message["order"]
        requests = [
            InsertOne({"order": order}),
            UpdateOne({"_id": order}, {"$inc": {"deliveries": 1}}, upsert=True),
        ]
        if order == 2 and failure == "bad message":
            requests.append(UpdateOne({"_id": order}, {"$push": {"deliveries": 1}}))
        elif order == 2 and not run.losses:
            run.losses, run.fault = 1, Fault("close")
        try:
            await done(run.rows.bulk_write(requests))
        finally:
            run.fault = None

    def distinct(run: Run) -> list[object]:
        return sorted({each.partition("deliveries")[0] for each in runs.stored(run)})

    if failure == "lost reply":
        runs.inject_faults()
    plain, ours = (runs.new("consumer", is_plain=is_plain) for is_plain in (True, False))
    failed = []
    for message in messages:
        call = partial(store, plain, message)
        if not (await plain.step(call) or await plain.step(call)):
            failed.append(message["order"])

    async def handle(batch: list[Any]) -> None:
        for message in batch:
            await store(ours, json.loads(message.value()))

    app = App(random_name("app"), ours.rows.database.client, database=ours.rows.database.name)
    topic = app.topic("orders", batch=True, transaction=False, dead_letters="orders.failed")
    topic(api.function(handle))
    letters = await feed_async(app, "orders", *messages)
    assert [json.loads(letter.message.value())["order"] for letter in letters] == failed
    assert distinct(ours) == distinct(plain)
