"""A write with the filter of a failed one is reported, or refused under `refuse_repeats`."""

import asyncio
import enum
import logging
import random
import sys
import uuid
from datetime import UTC, datetime

import pytest
import tenacity
from bson import ObjectId
from pymongo import UpdateMany
from pymongo.errors import AutoReconnect, BulkWriteError, WriteError

import saferetry
from saferetry import App, events
from saferetry._base import log_limit
from saferetry._client.retry import guard
from saferetry.errors import RetryRefusedError
from tests.client.retry.loops import DAY, INCREMENT, now, reports_in
from tests.support import random_name
from tests.support.driving import done
from tests.support.service import async_only, sync_only

pytestmark = pytest.mark.extended

ASSIGNMENT = {"$set": {"state": "paid"}}


def push():
    return {"$push": {"log": uuid.uuid4().hex}}


@pytest.fixture(params=[False, True], ids=["default", "refuse_repeats"])
def refuses(request, monkeypatch):
    """Whether the clients have the setting."""
    monkeypatch.setenv("SAFERETRY_REFUSE_REPEATS", str(request.param))
    return request.param


with_setting = pytest.mark.parametrize("refuses", [True], ids=["refuse_repeats"], indirect=True)
by_default = pytest.mark.parametrize("refuses", [False], ids=["default"], indirect=True)


@pytest.fixture
def orders(store, refuses):
    return store.orders()


async def lose(store, call):
    """Let the server apply a write, and lose its reply."""
    store.lose_replies("update", "delete", times=1)
    with pytest.raises(AutoReconnect):
        await done(call())
    store.proxy.recover()


async def outcome(caplog, call):
    caplog.clear()
    try:
        await done(call())
    except RetryRefusedError:
        return "refused"
    return "reported" if reports_in(caplog) else "sent"


RISKY = {
    "a new UUID": lambda c: c.update_many({}, push()),
    "a new ObjectId": lambda c: c.update_many({}, {"$addToSet": {"log": ObjectId()}}),
    "a formatted time": lambda c: c.update_many({}, {"$push": {"log": f"{now():%S.%f}"}}),
    "$mul under $ne": lambda c: c.update_many({"t": {"$ne": None}}, {"$mul": {"t": 2}}),
    "$exists": lambda c: c.update_many({"t": {"$exists": True}}, INCREMENT | {"$set": {"t": 2}}),
    "a toggle": lambda c: c.update_many({}, [{"$set": {"on": {"$not": ["$on"]}}}]),
    "a sliding range": lambda c: c.update_many(
        {"at": {"$gte": now() - DAY, "$lt": now() + DAY}}, INCREMENT | push()
    ),
    "$rename": lambda c: c.update_many({"z": {"$ne": 5}}, INCREMENT | {"$rename": {"t": "z"}}),
    "chained array filters": lambda c: c.update_many(
        {},
        {"$set": {"lines.$[a].state": "paid", "lines.$[b].state": "sent"}},
        array_filters=[{"a.state": "new"}, {"b.state": "paid"}],
    ),
    "a collation": lambda c: c.update_many(
        {"state": "new"},
        INCREMENT | {"$set": {"state": "NEW"}},
        collation={"locale": "en", "strength": 2},
    ),
    "a bulk write": lambda c: c.bulk_write([UpdateMany({}, push())]),
}


@pytest.mark.parametrize("kind", RISKY)
async def test_risky_retry_is_reported_once_or_refused(store, orders, refuses, caplog, kind):
    store.direct.update_many({}, {"$set": {"at": now(), "lines": [{"state": "new"}]}})
    await lose(store, lambda: RISKY[kind](orders))
    applied_once = store.direct.find().to_list()
    outcomes = [await outcome(caplog, lambda: RISKY[kind](orders))]
    assert (store.direct.find().to_list() == applied_once) == refuses
    outcomes.append(await outcome(caplog, lambda: RISKY[kind](orders)))
    assert outcomes == (["refused", "refused"] if refuses else ["reported", "sent"])


@pytest.mark.parametrize(
    "write",
    [
        lambda c: c.update_many({"t": 1}, ASSIGNMENT),
        lambda c: c.update_many({"t": 1}, [{"$set": {"state": {"$literal": "$paid"}, "n": 3}}]),
        lambda c: c.delete_many({"t": 1}),
    ],
    ids=["$set", "a pipeline of constants", "delete_many"],
)
async def test_harmless_retry_is_refused_only_by_the_setting(store, orders, refuses, caplog, write):
    await lose(store, lambda: write(orders))
    assert await outcome(caplog, lambda: write(orders)) == ("refused" if refuses else "sent")


@by_default
async def test_warning_names_the_collection_and_only_safe_remedies(store, orders, caplog):
    await lose(store, lambda: orders.update_many({"owner": "secret"}, push()))
    await done(orders.update_many({"owner": "secret"}, {"$push": {"log": "secret"}}))
    [warning] = reports_in(caplog)
    assert warning.startswith(f"shop.{store.name}:")
    assert "handler" in warning
    assert "repeatable()" in warning
    assert "secret" not in caplog.text
    assert "refuse_repeats" not in warning.lower()


def between(low, high, lower="$gte", upper="$lt"):
    return {"_id": {lower: low, upper: high}}


def as_clauses(low, high):
    return {"$and": [{"_id": {"$gte": low}}, {"_id": {"$lt": high}}]}


NAIVE = datetime(2026, 1, 1)  # noqa: DTZ001


@with_setting
@pytest.mark.parametrize(
    ("failed", "later", "is_same"),
    [
        ({"t": 1}, {"t": 2}, False),
        (between(0, 10), between(10, 20), False),
        (between(10, 20), between(0, 10), False),
        (between(0, 10, "$gt", "$lte"), between(10, 20, "$gt", "$lte"), False),
        (as_clauses(0, 10), as_clauses(10, 20), False),
        (between(0, 10), between("a", "z"), False),
        ({"_id": {"$lt": 10}}, between(10, 20), False),
        (between(0, 9) | {"n": {"$lt": 5}}, between(0, 9) | {"n": {"$gt": 5}}, False),
        (between(0, 10, upper="$lte"), between(10, 20), True),
        (between(0, 10), between(9.5, 20), True),
        (between(0, 10), between(3, 4), True),
        (as_clauses(0, 10), as_clauses(5, 15), True),
        ({"_id": {"$lt": 10}}, {"_id": {"$lt": 5}}, True),
        (between(5, 5), between(5, 5), True),
        (between(NAIVE, NAIVE + DAY), between(NAIVE.replace(tzinfo=UTC), now()), True),
        ({"$or": [between(0, 1), between(5, 9)]}, {"$or": [between(0, 2), between(6, 9)]}, True),
        (between({"a": 1}, {"a": 2}), between({"a": 1}, {"a": 2}), True),
    ],
)
async def test_ranges_are_the_same_if_they_overlap(store, orders, caplog, failed, later, is_same):
    await lose(store, lambda: orders.update_many(failed, push()))
    result = await outcome(caplog, lambda: orders.update_many(later, push()))
    assert result == ("refused" if is_same else "sent")


@with_setting
async def test_another_kind_collection_or_cluster_is_no_retry(store, orders, caplog, standalone):
    await lose(store, lambda: orders.update_many({}, push()))
    other = store.api.client(standalone.uri).shop[store.name]
    for call in (
        lambda: orders.database[random_name("c")].update_many({}, push()),
        lambda: other.update_many({}, push()),
        lambda: orders.update_one({}, push()),
        lambda: orders.delete_many({}),
    ):
        assert await outcome(caplog, call) == "sent"


async def test_correction_of_a_rejected_write_is_no_retry(store, orders, caplog):
    store.direct.update_one({"_id": 1}, {"$set": {"n": "text"}})
    with pytest.raises(WriteError):
        await done(orders.update_many({}, INCREMENT))
    assert await outcome(caplog, lambda: orders.update_many({}, push())) == "sent"


async def test_write_that_was_not_executed_is_not_remembered(store, orders, caplog):
    with store.fail("update", times=1, errorCode=10107), pytest.raises(AutoReconnect):
        await done(orders.update_many({}, push()))
    assert await outcome(caplog, lambda: orders.update_many({}, push())) == "sent"


async def test_protected_writes_are_exempt(store, orders, caplog):
    client = orders.database.client

    async def repeatable():
        with saferetry.repeatable():
            await done(orders.update_many({}, push()))

    async def own_transaction():
        session = client.start_session()
        await done(session.start_transaction())
        await done(orders.update_many({}, push(), session=session))
        await done(session.commit_transaction())
        await done(session.end_session())

    async def handle(key):
        with saferetry.outside_transaction():
            await done(orders.update_many({}, push()))
        await done(orders.update_many({}, push()))

    app = App(random_name("app"), client, database="shop")
    handler = app.once(key="key")(store.api.function(handle))
    await lose(store, lambda: orders.update_many({}, push()))
    for call in (repeatable, own_transaction, lambda: handler("k")):
        assert await outcome(caplog, call) == "sent"
    assert [len(log) for log in store.values("log")] == [5, 5, 5]


@with_setting
async def test_own_collections_are_exempt(store, orders, caplog):
    outbox = orders.database.saferetry_outbox
    await lose(store, lambda: outbox.delete_many({"app": store.name}))
    assert await outcome(caplog, lambda: outbox.delete_many({"app": store.name})) == "sent"


async def test_failure_is_forgotten_after_a_minute(store, orders, caplog, driven_clock):
    await lose(store, lambda: orders.update_many({}, push()))
    driven_clock.advance(61)
    assert await outcome(caplog, lambda: orders.update_many({}, push())) == "sent"


async def test_minute_ends_when_the_call_begins(
    store, orders, refuses, caplog, driven_clock, monkeypatch
):
    client = orders.database.client
    select_server = client._select_server

    def select_slowly(*args, **kwargs):
        driven_clock.advance(63)
        guard.same_filter.memory.sweep()  # as another task's write would
        return select_server(*args, **kwargs)

    await lose(store, lambda: orders.update_many({}, push()))
    monkeypatch.setattr(client, "_select_server", select_slowly)
    result = await outcome(caplog, lambda: orders.update_many({}, push()))
    assert result == ("refused" if refuses else "reported")


@pytest.mark.parametrize("is_bulk", [False, True])
async def test_loop_that_retries_the_refusal_is_told_to_stop(
    store, orders, caplog, driven_clock, request, refuses, is_bulk
):
    async def pay():
        driven_clock.advance(0.5)
        await done(orders.insert_one({"receipt": True}))
        if is_bulk:
            await done(orders.bulk_write([UpdateMany({"t": 1}, INCREMENT)]))
        else:
            await done(orders.update_many({"t": 1}, INCREMENT))

    kinds = []
    request.addfinalizer(events.listen(lambda event: kinds.append(event.kind)))
    store.lose_replies("update", times=1)
    await done(tenacity.retry(store.api.function(pay))())

    refusals = [message for message in caplog.messages if ": refused after" in message]
    assert kinds.count("refused") == (119 if refuses else 10)
    assert len(refusals) == (20 if refuses else 10)  # ten in each period of 30 s
    assert all("end your retry loop" in message for message in refusals)
    assert len(reports_in(caplog)) == 1
    assert store.values()[:3] == [2, 2, 2]
    assert not driven_clock.waits  # a pause would stall the caller, or outlast the minute


@with_setting
async def test_refusals_and_failures_do_not_hide_each_other(store, orders, caplog):
    await lose(store, lambda: orders.update_many({}, INCREMENT))
    for _ in range(20):
        with pytest.raises(RetryRefusedError, match="end your retry loop"):
            await done(orders.update_many({}, INCREMENT))
    caplog.clear()
    await lose(store, lambda: orders.update_many({"t": 1}, INCREMENT))
    assert ": gave_up after" in caplog.text

    log_limit.REFUSALS.reset()
    for number in range(12):
        await lose(store, lambda number=number: orders.update_many({"t": -number}, INCREMENT))
    assert await outcome(caplog, lambda: orders.update_many({}, INCREMENT)) == "refused"
    assert [record.levelno for record in caplog.records] == [logging.WARNING]


@async_only
@with_setting
async def test_running_task_has_its_own_failures(store, orders, caplog):
    await lose(store, lambda: orders.update_many({}, push()))
    task = asyncio.create_task(outcome(caplog, lambda: orders.update_many({}, push())))
    assert await task == "sent"


@async_only
async def test_call_that_began_before_the_failure_is_no_retry(store, orders, caplog):
    await lose(store, lambda: orders.update_many({"t": 0}, push()))
    is_held = asyncio.Event()
    other = store.orders()
    select_server = other.database.client._select_server

    async def select_late(*args, **kwargs):
        is_held.set()
        await failing
        return await select_server(*args, **kwargs)

    async def fail():
        await is_held.wait()
        await lose(store, lambda: orders.update_many({}, push()))

    other.database.client._select_server = select_late
    failing = asyncio.create_task(fail())
    assert await outcome(caplog, lambda: other.update_many({}, push())) == "sent"
    assert await outcome(caplog, lambda: orders.update_many({}, push())) != "sent"


def count_lines(call):
    """Return how many lines of the rule's module a call executes."""
    lines = []

    def trace(frame, event, _argument):
        if not frame.f_code.co_filename.endswith("same_filter.py"):
            return None
        lines.append(event)
        return trace

    previous = sys.gettrace()
    sys.settrace(trace)
    try:
        call()
    finally:
        sys.settrace(previous)
    return len(lines)


@sync_only
@by_default
@pytest.mark.parametrize(
    "query", [lambda n: {"_id": n}, lambda n: between(n, n + 1)], ids=["values", "ranges"]
)
def test_cost_does_not_grow_with_the_number_of_failures(store, orders, caplog, driven_clock, query):
    def fail(numbers):
        unknown = {"code": 64, "errmsg": "waiting for replication timed out"}
        with store.fail("update", writeConcernError=unknown), pytest.raises(BulkWriteError):
            orders.bulk_write([UpdateMany(query(number), ASSIGNMENT) for number in numbers])

    fail(range(10))
    after_ten = count_lines(lambda: orders.update_many(query(5_000), push()))
    fail(range(10, 1_000))
    assert 0 < count_lines(lambda: orders.update_many(query(5_000), push())) <= after_ten

    assert not reports_in(caplog)
    orders.update_many(query(500), push())
    assert reports_in(caplog)

    other = orders.database[random_name("c")]
    assert count_lines(lambda: other.update_many(query(1), push())) < 10  # nothing is analysed


@sync_only
@by_default
def test_harmless_retry_of_many_ranges_costs_a_few_lines_for_each(store, orders):
    requests = [UpdateMany({"n": {"$gte": -number}}, ASSIGNMENT) for number in range(200)]
    store.lose_replies("update", times=1)
    with pytest.raises(AutoReconnect):
        orders.bulk_write(requests)
    assert count_lines(lambda: orders.bulk_write(requests)) < 50 * len(requests)


@by_default
@pytest.mark.parametrize("order", ["rising", "falling", "shuffled"])
@pytest.mark.parametrize("calls", ["one", "separate"])
async def test_retry_of_disjoint_ranges_compares_each_with_a_few_others(
    store, orders, caplog, driven_clock, order, calls
):
    comparisons = []

    class Bound(int):
        __hash__ = int.__hash__

        def __eq__(self, other):  # with which each comparison of two tuples begins
            comparisons.append(None)
            return int(self) == int(other)

    starts = list(range(200))
    if order == "falling":
        starts.reverse()
    elif order == "shuffled":
        random.Random(0).shuffle(starts)

    def bulks():
        requests = [UpdateMany(between(Bound(each), Bound(each + 1)), push()) for each in starts]
        return [requests] if calls == "one" else [[request] for request in requests]

    with store.fail("update", writeConcernError={"code": 64, "errmsg": "timed out"}):
        for bulk in bulks():
            with pytest.raises(BulkWriteError):
                await done(orders.bulk_write(bulk))
    caplog.set_level(logging.INFO, "saferetry")
    for bulk in bulks():
        await done(orders.bulk_write(bulk))

    reports = [each for each in caplog.messages if "has the filter of an earlier one" in each]
    assert len(reports) == len(bulks())
    assert len(comparisons) < 80 * len(starts)


@with_setting
async def test_each_failed_range_is_found_among_nested_and_disjoint_ones(store, orders, caplog):
    draw = random.Random(0)
    starts = [draw.randrange(300) for _ in range(30)]
    failed = [(start, start + draw.choice([1, 2, 40])) for start in starts]
    await lose(
        store, lambda: orders.bulk_write([UpdateMany(between(*each), push()) for each in failed])
    )
    for point in range(0, 350, 3):
        result = await outcome(
            caplog, lambda point=point: orders.update_many(between(point, point + 1), push())
        )
        assert (result == "refused") == any(low <= point < high for low, high in failed), point


@with_setting
async def test_wide_range_is_found_although_narrow_ones_have_failed_before_it(
    store, orders, caplog
):
    failed = [between(10, 11), between(12, 13), between(14, 15), between(0, 40)]
    await lose(store, lambda: orders.bulk_write([UpdateMany(each, push()) for each in failed]))
    assert await outcome(caplog, lambda: orders.update_many(between(5, 6), push())) == "refused"


class Grade(enum.StrEnum):
    """Ordered by rank, and only among its members."""

    LOW = "low"
    HIGH = "high"

    def __lt__(self, other):
        members = list(Grade)
        return members.index(self) < members.index(Grade(other))

    __le__ = __gt__ = __ge__ = __lt__


@by_default
@pytest.mark.parametrize("bounds", [(Grade.HIGH, "m"), ("m", Grade.HIGH)], ids=["enum", "string"])
async def test_bound_that_cannot_be_compared_changes_no_outcome(store, orders, bounds):
    first, second = ({"state": {"$lt": bound}} for bound in bounds)
    await lose(store, lambda: orders.update_many(first, ASSIGNMENT))
    await lose(store, lambda: orders.update_many(second, ASSIGNMENT))
    assert (await done(orders.update_many(second, push()))).acknowledged


@by_default
async def test_time_limit_that_expires_during_a_comparison_is_not_swallowed(store, orders):
    class SoftTimeLimitError(Exception):
        pass

    class Interrupted(int):
        def __lt__(self, other):
            raise SoftTimeLimitError  # as a signal handler can at any moment

        __le__ = __gt__ = __ge__ = __lt__

    await lose(store, lambda: orders.update_many({"n": {"$lt": 5}}, push()))
    with pytest.raises(SoftTimeLimitError):
        await done(orders.update_many({"n": {"$gt": Interrupted(1)}}, push()))


@by_default
async def test_stored_value_that_cannot_be_compared_does_not_replace_the_error(store, orders):
    update = INCREMENT | {"$set": {"state": Grade.LOW}}
    await lose(store, lambda: orders.update_many({"state": {"$lt": "z"}}, update))
    assert store.values() == [1, 1, 1]


async def test_bound_that_cannot_be_compared_hides_no_other_statement(
    store, orders, refuses, caplog
):
    def write(*queries):
        return orders.bulk_write([UpdateMany(query, push()) for query in queries])

    with_string = {"state": {"$lt": "m"}}
    await lose(store, lambda: write({"state": {"$lt": Grade.HIGH}}, with_string, {"t": 1}))
    result = await outcome(caplog, lambda: write(with_string, {"t": 1}))
    assert result == ("refused" if refuses else "reported")


@by_default
async def test_each_failed_try_has_one_warning(store, orders, caplog):
    await lose(store, lambda: orders.update_many({}, push()))
    await lose(store, lambda: orders.update_many({"t": 1}, push()))
    assert not reports_in(caplog)
    await lose(store, lambda: orders.update_many({}, push()))
    for _ in range(2):
        await done(orders.update_many({}, push()))
    assert len(reports_in(caplog)) == 2
