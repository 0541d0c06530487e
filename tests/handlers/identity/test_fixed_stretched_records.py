"""Stretched fingerprints stay as release 0.19 stores them, on every Python and Pydantic.

Another one would refuse the repeat of finished work. If a test here fails, mend the library and not
the table.
"""

import hashlib
import hmac
import json
import sys

import bson
import pytest

from tests.handlers.identity.fixed_records import as_in_table
from tests.handlers.identity.fixed_stretched_records import (
    NONCE,
    SALT,
    SHAPES,
    TABLE,
    call_record,
    row_of,
)
from tests.handlers.identity.fixed_values import VALUES

STORED = json.loads(TABLE.read_text())


@pytest.mark.parametrize("shape", SHAPES)
def test_each_shape_of_call_is_stored_as_before(shape):
    assert as_in_table(SHAPES[shape]()) == STORED[f"shape: {shape}"]


def test_each_value_has_the_same_secrets_and_digest_as_before():
    stored = {name: row for name in VALUES if (row := STORED.get(f"value: {name}"))}
    if sys.version_info < (3, 15):
        del stored["dataclasses.MISSING"]  # no sentinel there, and so refused
    assert len(stored) > 180
    assert {name: row_of(VALUES[name]) for name in stored} == stored


def test_the_format_is_the_one_that_its_page_describes():
    fast = hashlib.sha256(bson.encode({"item": "ann"}) + bson.encode({"password": "hunter2"}))
    secrets = hashlib.sha256(hashlib.sha256(b"hunter2").digest()).digest()
    key = hashlib.scrypt(secrets, salt=SALT, n=16_384, r=8, p=1, dklen=32)
    digest = hmac.digest(key, NONCE + fast.digest(), "sha256")

    assert call_record(item="ann", password="hunter2") == {
        "arguments_v3": {"salt": SALT, "nonce": NONCE, "digest": digest}
    }
