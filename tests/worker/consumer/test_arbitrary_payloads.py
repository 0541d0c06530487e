"""Seeded property: whatever a producer sends takes effect or fails alone, and the next one runs."""

from __future__ import annotations

import asyncio
import json
from itertools import count
from typing import Any

import pydantic
import pytest
from hypothesis import HealthCheck, Phase, example, given, settings
from hypothesis import strategies as st

from saferetry import App
from saferetry.testing import feed, make_message
from tests.support.service import sync_only

pytestmark = pytest.mark.slow  # makes hundreds of calls


def examples(number):
    return settings(
        max_examples=number,
        derandomize=True,
        deadline=None,
        database=None,
        phases=[Phase.generate],
        suppress_health_check=list(HealthCheck),
    )


NAMES = st.sampled_from(["", "_id", "$ref", "$id", "$db", "$oid", "$set", "a.b", "a\0", "\ud800"])
TEXTS = NAMES | st.text(st.characters(exclude_categories=()), max_size=5)
INTEGERS = st.integers() | st.sampled_from([2**63 - 1, 2**63, 2**64 - 1, -(2**63) - 1, 10**400])
VALUES = st.recursive(
    st.none() | st.booleans() | INTEGERS | st.floats() | TEXTS,
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(TEXTS, inner, max_size=3),
    max_leaves=5,
)
DOCUMENTS = VALUES.map(lambda value: json.dumps(value).encode())
DEEP_DOCUMENTS = st.builds(
    lambda document, depth, ends: ends[0] * depth + document + ends[1] * depth,
    DOCUMENTS,
    st.sampled_from([97, 99, 150, 178, 180, 198, 200, 201, 400, 800, 5000]),
    st.sampled_from([(b"[", b"]"), (b'{"a":', b"}")]),
)
PAYLOADS = st.one_of(DOCUMENTS, DOCUMENTS, DEEP_DOCUMENTS, st.binary(max_size=8), st.none())


class Receipt(pydantic.BaseModel):
    content: Any


def uses_of_a_value(app: App, db):
    """Return everything that a handler can do with a value, as functions of a key and the value."""

    @app.once(key="key")
    def compare(key, value): ...

    @app.once(key="key", same=())
    def echo(key, value):
        return value

    @app.once(key="key", same=())
    def typed_echo(key, value) -> Receipt:
        return Receipt(content=value)

    @app.after_commit
    def notify(value=None, **fields): ...

    @app.after_commit
    def typed_notify(receipt: Receipt): ...

    return {
        "insert": lambda _key, value: db.values.insert_one({"value": value}),
        "argument": compare,
        "key": lambda key, value: compare((key, value), None),
        "result": echo,
        "typed result": typed_echo,
        "publish": lambda _key, value: app.publish("out", {"value": value}),
        "publish parts": lambda _key, value: app.publish("out", value, key=value),
        "publish headers": lambda _key, value: app.publish("out", None, headers=value),
        "after commit": lambda _key, value: notify(value),
        "after commit by name": lambda _key, value: notify(**value),
        "typed after commit": lambda _key, value: typed_notify(Receipt(content=value)),
    }


def messages_for(payloads, uses):
    """Return each payload for each use, which its key names, and then a valid message."""
    pairs = [(use, payload) for payload in payloads for use in uses]
    return [*pairs, ("result", b"1")]


def add_handler(app, db, topic, **options):
    """Add a handler that records a message's offset and uses its value. Return the uses."""
    uses = uses_of_a_value(app, db)

    @app.topic(topic, value=json.loads, max_consecutive_failures=None, **options)
    def handle(message):
        db.effects.insert_one({"offset": message.offset()})
        uses[message.key().decode()](message.offset(), message.value())

    return uses


def assert_accounted_for(db, failed, total):
    effects = [each["offset"] for each in db.effects.find()]
    assert sorted(effects + failed) == list(range(total))
    assert total - 1 in effects


@sync_only
async def test_every_message_has_its_effects_or_a_dead_letter(service):
    uses = add_handler(service.app, service.db, "orders", dead_letters="dead", max_batch_size=1)
    failed = []
    sent = []

    @examples(40)
    @given(PAYLOADS)
    def check(payload):
        messages = [make_message(value, key=use) for use, value in messages_for([payload], uses)]
        sent.extend(messages)
        failed.extend(each.message.offset() for each in feed(service.app, "orders", *messages))
        assert_accounted_for(service.plain_db, failed, len(sent))

    await asyncio.to_thread(check)
    assert 0.2 < len(failed) / len(sent) < 0.8


@sync_only
async def test_every_message_of_a_polled_batch_has_its_effects_or_goes_to_on_failure(service):
    uses = uses_of_a_value(service.app, service.db)
    offsets = count()

    def on_failure(failure):
        (message,) = failure.arguments["messages"]
        service.db.failed.insert_one({"offset": message.offset()})

    @service.app.once(on_failure=on_failure)
    def handle(messages):
        for message in messages:
            service.db.effects.insert_one({"offset": message.offset()})
            uses[message.key().decode()](message.offset(), json.loads(message.value()))

    @examples(3)
    @example(b'["\\ud800", 18446744073709551615]')
    @given(PAYLOADS)
    def check(payload):
        messages = [
            make_message(value, key=use, offset=next(offsets))
            for use, value in messages_for([payload], uses)
        ]
        handle(messages)
        failed = service.stored("offset", "failed")
        assert_accounted_for(service.plain_db, failed, messages[-1].offset() + 1)

    check()


def test_consumer_reaches_the_last_message(shop):
    payloads = [b'{"n": 18446744073709551615}']

    @examples(6)
    @given(PAYLOADS)
    def collect(payload):
        payloads.append(payload)

    collect()
    app = shop.app()
    uses = add_handler(app, app.client[shop.db.name], shop.name, dead_letters=shop.dead)
    messages = messages_for(payloads, uses)
    for use, value in messages:
        shop.kafka.produce(shop.name, value, key=use.encode(), partition=0)
    shop.produced[0] = len(messages)
    shop.consume(app)

    letters = {
        int(dict(letter.headers())["saferetry-origin"].rpartition(b"/")[2]): letter
        for letter in shop.all_dead_letters()
    }
    assert_accounted_for(shop.db, list(letters), len(messages))
    assert list(uses).index("after commit") in letters
    for offset, letter in letters.items():
        assert (letter.key().decode(), letter.value()) == messages[offset]
