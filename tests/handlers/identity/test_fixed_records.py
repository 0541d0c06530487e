"""Keys and fingerprints stay as release 0.18 stored them, on every Python and Pydantic.

Another key would repeat finished work, and another fingerprint would refuse its repeat. If a test
here fails, mend the library and not the table.
"""

import json
import sys

import pytest

from tests.handlers.identity.fixed_records import SHAPES, TABLE, USES, as_in_table
from tests.handlers.identity.fixed_values import VALUES

STORED = json.loads(TABLE.read_text())


@pytest.mark.parametrize("use", USES)
def test_each_value_is_stored_as_before(use):
    stored = {name: STORED[f"{use}: {name}"] for name in VALUES if f"{use}: {name}" in STORED}
    if sys.version_info < (3, 15) and use in ("argument", "topic"):
        del stored["dataclasses.MISSING"]  # no sentinel there, and so refused
    assert stored
    assert {name: as_in_table(USES[use](VALUES[name])) for name in stored} == stored


@pytest.mark.parametrize("shape", SHAPES)
def test_each_shape_of_call_is_stored_as_before(shape):
    assert as_in_table(SHAPES[shape]()) == STORED[f"shape: {shape}"]


def test_the_table_and_the_values_cover_each_other():
    expected = {f"shape: {name}" for name in SHAPES}
    expected |= {f"{use}: {name}" for use in USES for name in VALUES}
    unused = STORED.keys() - expected
    if sys.version_info < (3, 15):
        unused = {row for row in unused if "frozendict" not in row}
    assert not unused
    assert VALUES.keys() <= {row.partition(": ")[2] for row in STORED}
