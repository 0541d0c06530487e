"""On Python 3.11, releases up to 0.16 stored a `typing.TypedDict` without checking it."""

from enum import Enum
from typing import TypedDict

import pytest
from bson import ObjectId

from saferetry._values.codec import ValueCodec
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
        (Payment, '{"state":"paid"}', {"state": State.PAID}),  # from a newer Python
    ],
)
def test_value_of_0_16_comes_back_whole(annotation, data, value, name):
    assert codec(annotation, name).decode(None, stored_by_0_16(annotation, data)) == value


def test_value_of_this_release_must_still_fit_its_type():
    class Shorter(TypedDict):
        id: str

    encoded = codec(Order, "value").encode({"id": "a", "note": "x"}, MockClient())
    with pytest.raises(StoredValueError, match="lacks the stored field 'note'"):
        codec(Shorter, "value").decode(encoded.plain, encoded.typed)
