"""On Python 3.11, releases up to 0.16 stored a `typing.TypedDict` without checking it."""

from enum import Enum
from typing import Annotated, Literal, NotRequired, TypedDict

import pytest
import typing_extensions
from bson import Decimal128, ObjectId

from saferetry._values.unchecked import may_be_unchecked
from saferetry.errors import StoredValueError
from saferetry.testing import MockClient
from tests.handlers.values.storing import codec

ID = "6950c0de00000000a3ce929d"


class Order(TypedDict):
    id: str
    note: str


class State(Enum):
    PAID = "paid"


class Payment(TypedDict):
    state: State


class Cart(typing_extensions.TypedDict):
    order: Order


class Unresolved(TypedDict):
    _id: "ImportedOnlyForTypeCheckers"  # noqa: F821


type Payments = list[dict[str, list[Payment]]]
type Tree = list[Tree] | Order


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (Tree, True),
        (tuple[Order, Decimal128], True),
        (Annotated[Order, {"unhashable": "metadata"}], True),
        (tuple[Order, Payments], False),
        (tuple[Order, Literal[State.PAID]], False),
        (dict[str, int], False),
    ],
)
def test_which_types_may_hold_unchecked_values(annotation, expected):
    assert may_be_unchecked(annotation) is expected


def stored_by_0_16(annotation, data):
    text = f'{{"data":{data},"by_alias":false,"unset":{{}}}}'
    return {"type": annotation.__name__, "of_union": False, "json": text}


@pytest.mark.parametrize("name", ["return", "value"])
@pytest.mark.parametrize(
    ("annotation", "data", "value"),
    [
        (
            Order,
            f'{{"id":"a","note":"x","_id":{{"$ObjectId":"{ID}"}}}}',
            {"id": "a", "note": "x", "_id": ObjectId(ID)},
        ),
        (Order, '{"id":"a","note":null}', {"id": "a", "note": None}),
        (list[Order], '[{"id":"a"}]', [{"id": "a"}]),
        (Unresolved, '{"_id":1}', {"_id": 1}),
        (Cart, '{"order":{"id":"a"}}', {"order": {"id": "a"}}),
        (Payment, '{"state":"paid"}', {"state": State.PAID}),  # from a newer Python
    ],
)
def test_value_of_0_16_comes_back_whole(annotation, data, value, name):
    assert codec(annotation, name).decode(None, stored_by_0_16(annotation, data)) == value


def test_value_whose_type_has_an_enum_never_comes_back_as_raw_data():
    stored = stored_by_0_16(Payment, '{"state":"paid","removed":1}')
    assert codec(Payment, "return").decode(None, stored) == {"state": State.PAID}
    with pytest.raises(StoredValueError, match="lacks the stored field 'removed'"):
        codec(Payment, "value").decode(None, stored)


def test_value_of_another_type_must_still_fit():
    with pytest.raises(StoredValueError, match="does not fit"):
        codec(Order, "return").decode(None, stored_by_0_16(Payment, '{"state":"paid"}'))


def test_value_of_this_release_must_still_fit_its_type():
    changed = TypedDict("Payment", {"currency": str})  # noqa: UP013 - under the same name
    encoded = codec(Payment, "value").encode({"state": State.PAID}, MockClient())
    with pytest.raises(StoredValueError, match="'currency' is missing"):
        codec(changed, "value").decode(encoded.plain, encoded.typed)


class Declined(TypedDict):
    reason: str


class Charge(TypedDict):
    code: int
    state: NotRequired[State]


class Refund(TypedDict):
    code: int
    reason: str


class Coupon(TypedDict):
    code: str


class Label(TypedDict):
    state: str


class Extensible(TypedDict):
    code: int


@pytest.mark.parametrize("name", ["return", "value"])
@pytest.mark.parametrize(
    ("first", "second", "data", "value"),
    [
        (Payment, Declined, '{"reason":"x"}', {"reason": "x"}),
        (Charge, Refund, '{"code":1,"reason":"x"}', {"code": 1, "reason": "x"}),
        (Charge, Coupon, '{"code":"007"}', {"code": "007"}),
        (Extensible, Coupon, '{"code":"007"}', {"code": "007"}),
        (Payment, Extensible | Coupon, '{"code":"007"}', {"code": "007"}),
        (Payment, list[Declined], '[{"reason":"x"}]', [{"reason": "x"}]),
        (Payment, Declined, '{"reason":"x","_id":1}', {"reason": "x", "_id": 1}),
        (Payment, Label, '{"state":"paid"}', {"state": State.PAID}),  # from a newer Python
    ],
)
def test_value_under_the_first_member_of_a_union_comes_back_whole(first, second, data, value, name):
    stored = stored_by_0_16(first, data) | {"of_union": True}
    assert codec(first | second, name).decode(None, stored) == value


def test_value_that_no_member_of_a_union_takes_does_not_fit():
    stored = stored_by_0_16(Payment, '{"state":"void"}') | {"of_union": True}
    with pytest.raises(StoredValueError, match="does not fit"):
        codec(Payment | Declined, "return").decode(None, stored)
