"""A key is used only together with its message's writes, whatever fails or races beside it."""

import asyncio
import logging
import random
import threading
from contextvars import Context

import pytest

from saferetry import events, outside_transaction
from saferetry._worker.consumer.processing.execution import BatchExecutor
from saferetry._worker.consumer.processing.partition import Partition
from saferetry.errors import KeyReusedError
from saferetry.testing._consumer import _EagerPartition
from tests.support import PATIENCE
from tests.support.driving import done
from tests.support.service import replay_disabled, whole_batches
from tests.worker.consumer.keyed import each_mode, ledger, mode, payment
from tests.worker.runtime.telemetry import finished_spans

__all__ = ["finished_spans", "ledger", "mode", "replay_disabled", "whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")


def offsets_of(letters):
    return [letter.message.offset() for letter in letters]


@each_mode
@pytest.mark.parametrize("position", [0, 1, 3])
async def test_dead_letter_leaves_its_key_free_for_a_corrected_copy(ledger, position):
    ledger.define()
    ledger.fail_at(lambda each: each.cents < 0)
    messages = [payment("a"), payment("b"), payment("c")]
    messages.insert(position, payment("x", -1))
    assert offsets_of(await ledger.feed(*messages)) == [position]
    assert ledger.rows == ledger.keys == ["a", "b", "c"]
    assert await ledger.feed(payment("x", 1)) == []
    assert ledger.rows == ledger.keys == ["a", "b", "c", "x"]


@each_mode
@pytest.mark.parametrize("cents", [500, 501], ids=["duplicate", "corrected"])
async def test_copy_in_the_same_batch_takes_the_place_of_a_message_that_fails(ledger, cents):
    ledger.define()
    ledger.fail_at(lambda each: each.sent_at == 1)
    messages = [payment("a"), payment("x", sent_at=1), payment("x", cents), payment("b")]
    assert offsets_of(await ledger.feed(*messages)) == [1]
    assert ledger.rows == ledger.keys == ["a", "b", "x"]


@pytest.mark.parametrize("earlier", ["new", "duplicate", "without writes"])
async def test_message_that_is_undone_alone_takes_effect_when_it_runs_again(ledger, earlier):
    ledger.define()
    if earlier == "duplicate":
        await ledger.feed(payment("a"))
    keys_at_each_run = []

    def fails_once(element):
        if element.id == "x":
            with outside_transaction():
                keys_at_each_run.append(ledger.keys)
        return element.id == "x" and len(keys_at_each_run) == 1

    ledger.fail_at(fails_once)
    if earlier == "without writes":
        ledger.define(writes=lambda each: each.id != "a")
    assert await ledger.feed(payment("a"), payment("x"), payment("x"), payment("b")) == []
    assert keys_at_each_run[1:] == [["a"]]
    assert [each.id for [each] in ledger.calls] == ["a", "x", "x", "b"]
    assert ledger.keys == ["a", "b", "x"]
    assert ledger.rows == ledger.keys[earlier == "without writes" :]


@pytest.mark.parametrize("mode", ["shared", "buffered"])
async def test_batch_that_ends_early_records_only_what_it_has_reached(ledger, service, monkeypatch):
    monkeypatch.setattr("saferetry._worker.consumer.processing.batch._MAX_DURATION", -1)
    ledger.define()
    await ledger.feed(*(payment(each) for each in "abacdefghijklmnop"))
    assert ledger.rows == ledger.keys == list("abcdefghijklmnop")
    lookups = [each for each in service.log.commands("find") if each["find"] == "saferetry_records"]
    assert [len(each["filter"]["_id"]["$in"]) for each in lookups] == [17, *[2] * 15, 1]


@each_mode
async def test_message_that_retry_on_repeats_keeps_its_key_free(ledger):
    ledger.define(retry_on=TimeoutError, max_attempts=5)
    failures = [True] * 3
    ledger.fail_at(lambda each: each.id == "x" and failures and failures.pop(), TimeoutError)
    assert await ledger.feed(payment("a"), payment("x"), payment("x"), payment("b")) == []
    assert not failures
    assert ledger.rows == ledger.keys == ["a", "b", "x"]


@each_mode
@pytest.mark.parametrize(
    ("command", "needle"),
    [
        ("find", b"saferetry_records"),
        ("insert", b"saferetry_records"),
        ("commitTransaction", b""),
    ],
)
async def test_lost_reply_beside_a_failing_message(ledger, service, command, needle):
    ledger.define()
    ledger.fail_at(lambda each: each.cents < 0)
    service.proxy.arm(needle, command=command, times=2)
    messages = [payment("a"), payment("a"), payment("x", -1), payment("b"), payment("x")]
    assert offsets_of(await ledger.feed(*messages)) == [2]
    assert service.proxy.hits == 2
    assert ledger.rows == ledger.keys == ["a", "b", "x"]


def let_rival_overtake(ledger, *messages, before=None, hook="before_write"):
    """Let another partition process messages after the lookup, beside the first write."""
    service = ledger.service
    loop = asyncio.get_running_loop()
    has_begun = threading.Event()

    async def overtake(element):
        if not has_begun.is_set():
            has_begun.set()
            # In a copy of the handler's context, the rival would join its transaction.
            rival = Context().run(asyncio.run_coroutine_threadsafe, ledger.feed(*messages), loop)
            is_async = service.api.is_async
            await done(asyncio.wrap_future(rival) if is_async else rival.result(PATIENCE))
        if before is not None:
            await before(element)

    setattr(ledger, hook, overtake)


@each_mode
@pytest.mark.parametrize(
    ("hook", "can_replay"), [("before_write", True), ("after_write", True), ("after_write", False)]
)
async def test_duplicate_that_another_worker_applies_meanwhile_is_rolled_back(
    ledger, request, hook, can_replay
):
    if not can_replay:
        request.getfixturevalue("replay_disabled")
    ledger.define()
    await ledger.feed(payment("warm-up"))
    let_rival_overtake(ledger, payment("a", partition=1), payment("c", partition=1), hook=hook)
    assert await ledger.feed(payment("a"), payment("b"), payment("c")) == []
    assert ledger.rows == ledger.keys == ["a", "b", "c", "warm-up"]


@pytest.mark.parametrize("mode", ["list"])
async def test_lost_race_costs_one_rerun_and_logs_no_key(ledger, service, caplog, monkeypatch):
    monkeypatch.setenv("SAFERETRY_ERROR_DETAILS", "true")
    caplog.set_level(logging.DEBUG, "saferetry")
    ids = [f"{number}@example.com" for number in range(10)]
    ledger.define()
    await ledger.feed(payment("warm-up"))
    service.log.clear()
    let_rival_overtake(ledger, *(payment(each, partition=1) for each in ids[1:]))
    await ledger.feed(*map(payment, ids))
    assert ledger.rows == [*ids, "warm-up"]
    inserts = [each for each in service.log.commands("insert") if each["insert"] != "c"]
    assert [len(each["documents"]) for each in inserts] == [9, 10, 1]
    concerns = [
        each["readConcern"]["level"]
        for each in service.log.commands("find")
        if each["find"] == "saferetry_records"
    ]
    assert concerns == ["majority", "majority", "linearizable", "majority"]
    assert "again" in caplog.text
    assert "example.com" not in caplog.text


@each_mode
@pytest.mark.parametrize("ids", ["abc", "a"])
async def test_slow_batch_that_loses_a_race_goes_on_at_once(
    ledger, monkeypatch, caplog, finished_spans, ids
):
    caplog.set_level(logging.DEBUG, "saferetry")
    ledger.define()
    await ledger.feed(payment("warm-up"))
    # Any batch counts as slow, and another partition needs its worker.
    monkeypatch.setattr("saferetry._worker.consumer.processing.partition.PATIENCE", -1)
    monkeypatch.setattr(BatchExecutor, "_may_rerun", lambda *_: False)
    monkeypatch.setattr(_EagerPartition, "_pause_after", Partition._pause_after)
    let_rival_overtake(ledger, payment("a", partition=1))
    emitted = []
    stop = events.listen(emitted.append)
    try:
        assert await ledger.feed(*map(payment, ids)) == []
    finally:
        stop()
    assert ledger.events["paused"] == 0
    assert ledger.rows == ledger.keys == [*ids, "warm-up"]
    spans = [span.to_json() for span in finished_spans()]
    assert "AlreadyCompleted" not in f"{caplog.text} {emitted} {spans}"


@pytest.mark.parametrize("mode", ["list", "single"])
async def test_lost_race_has_no_backoff_and_is_reported_as_a_conflict(ledger, monkeypatch, caplog):
    caplog.set_level(logging.DEBUG, "saferetry")
    backoffs = []
    monkeypatch.setattr(BatchExecutor, "_back_off", lambda *arguments: backoffs.append(arguments))
    ledger.define()
    await ledger.feed(payment("warm-up"))
    let_rival_overtake(ledger, payment("a", partition=1))
    await ledger.feed(payment("a"), payment("b"))
    assert not backoffs
    assert "OperationFailure" in caplog.text
    assert "AlreadyCompleted" not in caplog.text


@each_mode
async def test_other_work_under_the_key_on_another_worker_makes_a_dead_letter(ledger):
    ledger.define()
    await ledger.feed(payment("warm-up"))
    let_rival_overtake(ledger, payment("a", 1, partition=1))
    [letter] = await ledger.feed(payment("a"), payment("b"))
    assert type(letter.exception) is KeyReusedError
    assert ledger.service.stored("cents") == [1, 500, 500]


@each_mode
async def test_message_that_fails_on_its_duplicates_writes_is_skipped(ledger, service):
    async def take_receipt(element):
        await service.insert(element.id, "receipts")

    ledger.define()
    service.plain_db.create_collection("receipts")
    await ledger.feed(payment("warm-up"))
    let_rival_overtake(ledger, payment("a", partition=1), before=take_receipt)
    assert await ledger.feed(payment("a")) == []
    assert ledger.rows == ["a", "warm-up"]


@each_mode
async def test_partitions_that_get_the_same_events_at_once(ledger):
    ledger.define()
    await ledger.feed(payment("warm-up"))
    ids = list("abcdefgh")
    logs = [ids, ids[::-1], ids]
    feeds = [
        ledger.feed(*(payment(each, partition=number) for each in log))
        for number, log in enumerate(logs, 1)
    ]
    assert await asyncio.gather(*feeds) == [[], [], []]
    assert ledger.rows == ledger.keys == [*ids, "warm-up"]


@each_mode
@pytest.mark.parametrize(
    "seed", [0, *(pytest.param(each, marks=pytest.mark.slow) for each in range(1, 6))]
)
async def test_random_stream_ends_as_if_its_messages_had_run_one_by_one(ledger, seed):
    chance = random.Random(seed)
    stream = [
        (f"p{chance.randrange(12)}", chance.choice([500] * 5 + [501, -1]), offset)
        for offset in range(30)
    ]
    flaky = set(chance.sample(range(30), 6))

    def fails(element):
        is_flaky = element.sent_at in flaky
        flaky.discard(element.sent_at)
        if is_flaky:
            raise TimeoutError
        return element.cents < 0

    applied, failed = {}, []
    for key, cents, offset in stream:
        if key not in applied and cents > 0:
            applied[key] = cents
        elif applied.get(key) != cents:
            failed.append(offset)

    ledger.define(retry_on=TimeoutError, max_consecutive_failures=None)
    ledger.fail_at(fails)
    letters = await ledger.feed(*(payment(key, cents, sent_at=at) for key, cents, at in stream))
    assert offsets_of(letters) == failed
    rows = ledger.service.plain_db.c.find()
    assert sorted((row["id"], row["cents"]) for row in rows) == sorted(applied.items())
    assert ledger.keys == sorted(applied)
