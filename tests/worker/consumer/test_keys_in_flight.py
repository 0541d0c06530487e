"""Batches of one process that have a key in common take turns, so that neither runs in vain."""

import asyncio
import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest

from saferetry import AsyncMongoClient
from saferetry._worker.consumer.processing.keys_in_flight import KeysInFlight
from tests.support import PATIENCE, eventually

EXECUTION = "saferetry._worker.consumer.processing.execution"


def open_with(open_shop, *logs):
    shop = open_shop(partitions=len(logs))
    shop.db.create_collection("effects")
    for partition, ids in enumerate(logs):
        shop.produce([json.dumps({"id": each}) for each in ids], partition)
    return shop


def define(shop, before_write, **options):
    """Return an app whose handler stores each event's ID."""
    app = shop.app()

    @app.topic(shop.name, key="event.id", same=(), **options)
    def store(event: dict):
        before_write(event["id"])
        app.client[shop.db.name].effects.insert_one({"value": event["id"]})

    return app


def test_batch_waits_for_the_one_that_has_its_key_and_then_skips_it(open_shop, monkeypatch):
    monkeypatch.setattr(f"{EXECUTION}.PATIENCE", PATIENCE)
    shop = open_with(open_shop, "a", "a")
    runs, decoded = Counter(), []

    def decode(payload):
        decoded.append(payload)
        return json.loads(payload)

    def wait_for_rival(key):
        runs[key] += 1
        eventually(lambda: len(decoded) >= 2)

    shop.consume(define(shop, wait_for_rival, value=decode), workers=2)
    assert runs == {"a": 1}
    assert shop.effects == ["a"]


def test_batches_with_different_keys_run_at_the_same_time(open_shop, monkeypatch):
    monkeypatch.setattr(f"{EXECUTION}.PATIENCE", 10 * PATIENCE)
    shop = open_with(open_shop, "a", "b")
    both = threading.Barrier(2, timeout=PATIENCE)
    shop.consume(define(shop, lambda _: both.wait()), workers=2)
    assert sorted(shop.effects) == ["a", "b"]


def test_stuck_batch_holds_up_its_duplicate_only_briefly(open_shop, monkeypatch):
    monkeypatch.setattr(f"{EXECUTION}.PATIENCE", 0.05)
    shop = open_with(open_shop, "a", "a")
    first = threading.Lock()

    def first_call_waits_for_second(_key):
        if first.acquire(blocking=False):
            eventually(lambda: any(each.offset for each in app.partitions()))

    app = define(shop, first_call_waits_for_second)
    shop.consume(app, workers=2)
    assert shop.effects == ["a"]


def test_only_a_running_batch_with_the_same_name_and_key_is_a_rival(driven_clock):
    flight = KeysInFlight()

    def has_rival(name, *keys):
        with flight.turn(name, set(keys), patience=0) as has_waited:
            return has_waited

    with pytest.raises(KeyError), flight.turn("orders", {"a", "b"}, patience=0):
        assert has_rival("orders", "b", "c")
        assert not has_rival("orders", "c")
        assert not has_rival("refunds", "a")
        raise KeyError
    assert not has_rival("orders", "a")


def test_later_batch_does_not_pass_one_that_is_waiting():
    flight, order = KeysInFlight(), []

    def run(*keys):
        with flight.turn("orders", set(keys), PATIENCE):
            order.append(keys)

    with ThreadPoolExecutor(2) as threads, ExitStack() as first:
        first.enter_context(flight.turn("orders", {"a"}, PATIENCE))
        threads.submit(run, "a", "b")
        eventually(lambda: len(flight._batches) == 2)
        threads.submit(run, "b")
        eventually(lambda: order or len(flight._batches) == 3)
    assert order == [("a", "b"), ("b",)]


def test_batches_that_outlast_the_wait_are_not_waited_for(driven_clock):
    flight = KeysInFlight()

    def waits_after_a_batch_of(seconds):
        with flight.turn("orders", {"a"}, patience=0.01):
            driven_clock.advance(seconds)
        with (
            flight.turn("orders", {"b"}, patience=0.01),
            flight.turn("orders", {"b"}, patience=0.01) as has_waited,
        ):
            return has_waited

    assert not waits_after_a_batch_of(3)
    assert waits_after_a_batch_of(0)


def define_async(shop, before_write, **options):
    """Like `define`, with an async client."""
    app = shop.app(client=AsyncMongoClient)

    @app.topic(shop.name, key="event.id", same=(), **options)
    async def store(event: dict):
        await asyncio.to_thread(before_write, event["id"])
        await app.client[shop.db.name].effects.insert_one({"value": event["id"]})

    return app


@pytest.mark.parametrize("define_app", [define, define_async])
def test_key_that_has_a_record_makes_no_batch_wait(open_shop, monkeypatch, define_app):
    monkeypatch.setattr(f"{EXECUTION}.PATIENCE", 10 * PATIENCE)
    shop = open_with(open_shop, ["heartbeat"], ["heartbeat"])
    shop.consume(define_app(shop, lambda _: None, max_batch_size=100))
    beats = ["heartbeat"] * 10  # on both sides, in case the fetches split them
    for partition, order in enumerate("ab"):
        shop.produce([json.dumps({"id": each}) for each in (*beats, order, *beats)], partition)
    both = threading.Barrier(2, timeout=PATIENCE)
    shop.consume(define_app(shop, lambda _: both.wait(), max_batch_size=100), workers=2)
    assert sorted(shop.effects) == ["a", "b", "heartbeat"]


def test_lookup_ends_only_the_waits_for_the_keys_that_it_has_found():
    flight, started = KeysInFlight(), []

    def run(*keys):
        with flight.turn("orders", set(keys), 10 * PATIENCE):
            started.append(keys)

    with ThreadPoolExecutor(2) as threads, ExitStack() as first:
        first.enter_context(flight.turn("orders", {"heartbeat", "a"}, PATIENCE))
        threads.submit(run, "heartbeat", "a")
        eventually(lambda: len(flight._batches) == 2)
        threads.submit(run, "heartbeat", "b")
        eventually(lambda: len(flight._batches) == 3)
        flight.on_recorded("refunds", {"a"})
        flight.on_recorded("orders", {"heartbeat"})
        eventually(lambda: started)
        assert started == [("heartbeat", "b")]
    assert started == [("heartbeat", "b"), ("heartbeat", "a")]
