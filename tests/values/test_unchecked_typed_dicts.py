"""On Python 3.11, releases up to 0.16 stored a `typing.TypedDict` without checking it."""

from enum import Enum
from typing import Annotated, Literal, TypedDict

import pytest
import typing_extensions
from bson import Decimal128, ObjectId

from saferetry._values.codec import ValueCodec
from saferetry._values.unchecked import may_be_unchecked
from saferetry.errors import StoredValueError
from saferetry.testing import MockClient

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


def codec(annotation, name):
    def function(value): ...

    function.__annotations__ = {name: annotation}
    return ValueCodec(function, name=name, subject="the value")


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
