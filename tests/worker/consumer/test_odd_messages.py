"""Odd keys, values, headers and timestamps, after the interpreter has optimized the worker's code.

Each program runs in a process of its own. WARM_WORKER_PYTHON can name another interpreter for it,
and ODD_MESSAGES_SEED varies the arbitrary messages.

Ordinary messages come first, because an error in a C extension can become a crash once the
interpreter has optimized the call.
"""

from __future__ import annotations

import os
import random
import subprocess
import sys
import time
from dataclasses import replace
from pathlib import Path

import pytest

from tests.support.raw_records import Record, produce_records
from tests.worker.consumer.warm_worker import WARM_UP, is_refused

pytestmark = pytest.mark.extended

ORDINARY = [Record(b"%d" % number, b"key", [(b"trace", b"1")]) for number in range(WARM_UP)]
LATIN_1 = [(b"trace", b"1"), ("größe".encode("latin-1"), b"2")]
ODD_VALUES = [
    *(None, b"", b"{", b"[]", b"\xff\xfe", b"NaN", b'"\\ud800"', b'{"a\\u0000": 1}'),
    *(b"18446744073709551615", b"[" * 200 + b"]" * 200, b"[" * 5000 + b"]" * 5000),
]
ODD_HEADERS = [
    LATIN_1,
    [(b"a", None), (b"a", b""), (b"", b"\xff"), (b"a\0b", b"\0")],
    [(b"traceparent", b"\xff"), (b"$a.b", b"1")],
    [(b"saferetry-origin", b"earlier/0/0"), (b"saferetry-timestamp", b"9" * 19)],
    [(b"saferetry-origin", None), (b"saferetry-reason", b"\xff")],
]
ODD = [
    *(Record(value) for value in ODD_VALUES),
    *(Record(b"1", key) for key in (b"", b"\xff\0")),
    *(Record(b"1", headers=headers) for headers in ODD_HEADERS),
    *(Record(b"1", timestamp=timestamp) for timestamp in (-1, 0, 1, -(10**12), 10**18)),
]


@pytest.fixture
def run(shop, mongod):
    """Run a program of `warm_worker` on all that was produced, and return its log."""

    def run_program(program):
        python = os.environ.get("WARM_WORKER_PYTHON", sys.executable)
        places = [mongod.uri, shop.db.name, shop.kafka.address, shop.name, str(shop.produced[0])]
        process = subprocess.run(
            [
                python,
                "-X",
                "faulthandler",
                "-m",
                "tests.worker.consumer.warm_worker",
                program,
                *places,
            ],
            cwd=Path(__file__).parents[3],
            capture_output=True,
            text=True,
            check=False,
        )
        assert process.returncode == 0, process.stderr
        return process.stderr

    return run_program


def produce(shop, records):
    produce_records(shop.kafka.address, shop.name, records)
    shop.produced[0] += len(records)


def arbitrary_records(count):
    """Return records with arbitrary bytes in each place."""
    draw = random.Random(int(os.environ.get("ODD_MESSAGES_SEED", "1")))

    def some_bytes():
        alphabet = draw.choice([range(256), range(128), b"0123456789"])
        return bytes(draw.choices(alphabet, k=draw.choice([0, 1, 2, 8, 300])))

    def optional_bytes():
        return some_bytes() if draw.random() < 0.9 else None

    def record():
        headers = [(some_bytes(), optional_bytes()) for _ in range(draw.randrange(4))]
        timestamp = draw.choice([None, draw.randrange(2**42), draw.randrange(-(2**61), 2**61)])
        return Record(optional_bytes(), optional_bytes(), headers, timestamp)

    return [record() for _ in range(count)]


@pytest.fixture
def records(shop):
    """Produce ordinary messages, then each odd and arbitrary one twice, and an ordinary one."""
    # Kafka would refuse a timestamp in the future, and delete a message with one in the past.
    shop.name += ".any-time"
    shop.dead = f"{shop.name}.dead"
    any_time = {"message.timestamp.after.max.ms": str(2**63 - 1), "retention.ms": "-1"}
    shop.kafka.create_topic(shop.name, config=any_time)
    shop.kafka.create_topic(shop.dead)
    twice = [record for record in [*ODD, *arbitrary_records(20)] for _ in range(2)]
    now = int(time.time() * 1000)
    sent = [
        replace(record, timestamp=now) if record.timestamp is None else record
        for record in [*ORDINARY, *twice, ORDINARY[0]]
    ]
    produce(shop, sent)
    return sent


def effect_of(offset, record):
    """Return what a handler should have seen. A name ends at a null byte, as in all of C."""
    try:
        headers = [[name.partition(b"\0")[0].decode(), value] for name, value in record.headers]
    except UnicodeDecodeError:
        headers = []
    return {**vars(record), "offset": offset, "headers": headers}


def effects_of(records, *, refused):
    return [effect_of(*each) for each in enumerate(records) if is_refused(each[0]) is refused]


def stored_effects(shop):
    return list(shop.db.effects.find({}, {"_id": False}).sort("offset"))


def offset_in(letter):
    return int(dict(letter.headers())["saferetry-origin"].rpartition(b"/")[2])


def produce_ordinary_letters(shop):
    def letter(offset):
        origin = f"{shop.name}/0/{offset}".encode()
        headers = [(b"saferetry-origin", origin), (b"saferetry-app", shop.name.encode())]
        return Record(b"letter", headers=headers)

    foreign = Record(b"no letter", headers=LATIN_1)
    produce_records(shop.kafka.address, shop.dead, [*map(letter, range(WARM_UP)), foreign])


@pytest.mark.parametrize("program", ["topic", "poll", "envelopes"])
def test_header_name_that_is_not_utf_8_costs_only_that_messages_headers(shop, run, program):
    produce(shop, [*ORDINARY, Record(b"odd", headers=LATIN_1)])
    log = run(program)
    assert [each["headers"] for each in stored_effects(shop)] == [
        *[[["trace", b"1"]]] * WARM_UP,
        [],
    ]
    assert log.count(f"{shop.name}/0 offset {WARM_UP}: the headers are dropped") == 1


@pytest.mark.apache_kafka
def test_each_message_takes_effect_at_once_or_in_a_redrive(shop, run, records):
    produce_ordinary_letters(shop)
    run("topic")
    assert stored_effects(shop) == effects_of(records, refused=False)

    shop.db.effects.delete_many({})
    run("redrive")
    redriven = stored_effects(shop)
    assert [each["value"] for each in redriven[:WARM_UP]] == [b"letter"] * WARM_UP
    assert redriven[WARM_UP:] == effects_of(records, refused=True)


@pytest.mark.apache_kafka
def test_each_decoded_message_takes_effect_or_becomes_a_letter(shop, run, records):
    run("decoded")
    letters = {offset_in(letter): letter for letter in shop.all_dead_letters()}
    effects = shop.db.effects.find({}, ["offset"])
    assert sorted([*letters, *(each["offset"] for each in effects)]) == list(range(len(records)))
    assert len(records) - 1 not in letters
    assert min(letters) == WARM_UP + 2  # the first one after the tombstones
    for offset, letter in letters.items():
        assert (letter.key(), letter.value()) == (records[offset].key, records[offset].value)


@pytest.mark.apache_kafka
def test_each_polled_message_takes_effect_or_goes_to_on_failure(shop, run, records):
    run("poll")
    assert stored_effects(shop) == effects_of(records, refused=False)
    failed = sorted(each["offset"] for each in shop.db.failed.find())
    assert failed == list(filter(is_refused, range(len(records))))
