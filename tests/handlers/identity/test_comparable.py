"""Which values a topic's `same=` takes for equal, and the stored form of each."""

import datetime as dt
from collections import OrderedDict
from dataclasses import dataclass
from decimal import Decimal
from enum import Enum, IntEnum, StrEnum
from uuid import UUID

import pytest
from bson import Int64, ObjectId
from freezegun.api import FakeDate
from pydantic import BaseModel, SecretStr
from werkzeug.datastructures import MultiDict

from saferetry._handlers.identity.comparable import comparable_form
from saferetry.errors import ConfigurationError


class Currency(StrEnum):
    EUR = "eur"


class Size(IntEnum):
    LARGE = 20


class Colour(Enum):
    RED = "eur"


class Credit(BaseModel):
    cents: int
    note: str = ""


@dataclass
class Debit:
    cents: int


class Moment(dt.datetime):
    """Like Pendulum's class, it gives no ordinary `timedelta` as a difference."""

    def __sub__(self, other):
        return object()


class LastValues(dict):
    def __getitem__(self, key):
        return super().__getitem__(key)[-1]


NOON = dt.datetime(2026, 3, 1, 12, tzinfo=dt.UTC)
BERLIN = dt.timezone(dt.timedelta(hours=1))

# Another form for one of these would make dead letters of an earlier release's duplicates.
VALUES_BY_FORM = {
    "None": [None],
    "True": [True],
    "1": [1],
    "20": [20, 20.0, Decimal("20.00"), Int64(20), Size.LARGE],
    "'20'": ["20"],
    "b'20'": [b"20"],
    "0": [0, -0.0, Decimal("-0.00")],
    "0.5": [0.5, Decimal("0.50")],
    "0.1": [0.1],
    "('number', '0.1')": [Decimal("0.1"), Decimal("0.10")],
    "1.8446744073709552e+19": [2**64, 2.0**64, Decimal(2**64)],
    "('number', '18446744073709551617')": [2**64 + 1, Decimal(2**64 + 1)],
    "('number', 'NaN')": [float("nan"), Decimal("NaN")],
    "'eur'": ["eur", Currency.EUR],
    "('enum Colour', 'eur')": [Colour.RED],
    r"'\u20ac\ud800'": ["\N{EURO SIGN}\ud800"],
    "[1, [2]]": [[1, [2]], (1.0, (2,))],
    "['set', [1, 2]]": [("set", [1, 2])],
    "('set', [1, 2])": [{1, 2}, frozenset({2.0, 1})],
    "{'a': 1, 'eur': 2}": [{"a": 1, "eur": 2}, OrderedDict(eur=2, a=1), {Currency.EUR: 2, "a": 1}],
    "{'1': 2}": [{"1": 2}, MultiDict([("1", 2)]), LastValues({"1": [1, 2]})],
    "{'1': [2, 3]}": [MultiDict([("1", 2), ("1", 3)])],
    "('mapping', [(1, 2), (3, 4)])": [{1: 2, 3: 4}, {3: 4, 1: 2.0}],
    "('model Credit', {'cents': 5})": [Credit(cents=5), Credit(cents=5, note="")],
    "('model Debit', {'cents': 5})": [Debit(5)],
    "('secret', 'pin')": [SecretStr("pin")],
    "('datetime', 1772366400000000)": [NOON, NOON.astimezone(BERLIN), NOON.replace(tzinfo=None)],
    "('datetime', 1772366400000001)": [
        NOON.replace(microsecond=1),
        Moment(2026, 3, 1, 12, 0, 0, 1),
    ],
    "('timedelta', [1, 0, 0])": [dt.timedelta(hours=24)],
    "('UUID', 7)": [UUID(int=7)],
    "('date', 739676)": [NOON.date(), FakeDate(2026, 3, 1)],
    r"{'_id': ('BSON', b'\x17\x00\x00\x00\x07same\x00aaaaaaaaaaaa\x00')}": [
        {"_id": ObjectId(b"a" * 12)}
    ],
}


@pytest.mark.parametrize("form", VALUES_BY_FORM)
def test_equal_values_have_their_frozen_form(form):
    assert {comparable_form(each).decode() for each in VALUES_BY_FORM[form]} == {form}


def test_form_of_a_deep_tree_grows_with_its_size():
    tree = {}
    for _ in range(20):
        tree = {1: tree, 2: "leaf"}
    assert len(comparable_form(tree)) < 2 * len(repr(tree)) + 20 * len("('mapping', )")


def test_unknown_class_is_refused():
    with pytest.raises(ConfigurationError, match="cannot be compared"):
        comparable_form({"rows": [object()]})


def test_value_that_contains_itself_is_refused():
    rows = []
    rows.append({"rows": rows})
    with pytest.raises(ConfigurationError, match="contains itself"):
        comparable_form(rows)
