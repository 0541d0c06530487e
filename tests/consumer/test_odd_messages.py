"""Odd keys, values, headers and timestamps, after the interpreter has optimized the worker's code.

Each program runs in a process of its own. WARM_WORKER_PYTHON can name another interpreter for it.
"""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.raw_records import Record, produce_records

ORDINARY = [Record(b"%d" % number, b"key", [(b"trace", b"1")]) for number in range(300)]
LATIN_1 = [(b"trace", b"1"), ("größe".encode("latin-1"), b"2")]


@pytest.fixture
def run(shop, mongod):
    """Run a program of `warm_worker` on all that was produced, and return its log."""

    def run_program(program):
        python = os.environ.get("WARM_WORKER_PYTHON", sys.executable)
        places = [mongod.uri, shop.db.name, shop.kafka.address, shop.name, str(shop.produced[0])]
        process = subprocess.run(
            [python, "-X", "faulthandler", "-m", "tests.consumer.warm_worker", program, *places],
            cwd=Path(__file__).parents[2],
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


@pytest.mark.parametrize("program", ["topic", "poll", "envelopes"])
def test_header_name_that_is_not_utf_8_costs_only_that_messages_headers(shop, run, program):
    produce(shop, [*ORDINARY, Record(b"odd", headers=LATIN_1), ORDINARY[0]])
    log = run(program)
    kept = [["trace", b"1"]]
    assert [each["headers"] for each in shop.db.effects.find().sort("offset")] == [
        *[kept] * 300,
        [],
        kept,
    ]
    assert log.count(f"{shop.name}/0 offset 300: the headers are dropped") == 1
