"""A decoder's `frozendict` is validated like a `dict`."""

import json
from dataclasses import dataclass
from functools import partial

import pydantic
import pytest

from tests.support.frozen import frozendict
from tests.worker.consumer.subscribing import received_for

pytestmark = pytest.mark.python_3_15

load_frozen = partial(json.loads, object_hook=frozendict)


class Order(pydantic.BaseModel):
    cents: pydantic.PositiveInt


@dataclass
class Line:
    cents: int


@dataclass
class Upload:
    lines: list[Line]
    content: bytes


@pytest.mark.parametrize(
    ("annotation", "data", "value"),
    [
        (Order, {"cents": 5}, Order(cents=5)),
        (list[Line], [{"cents": 5}], [Line(5)]),
        (frozendict[str, Order], {"a": {"cents": 5}}, frozendict(a=Order(cents=5))),
        (Order | frozendict[str, int], {"cents": 5}, frozendict(cents=5)),
    ],
)
def test_the_handler_gets_what_it_declares(annotation, data, value):
    assert repr(received_for(annotation, data, value=load_frozen)) == repr(value)


def test_invalid_data_fails_the_message():
    with pytest.raises(pydantic.ValidationError, match="greater than 0"):
        received_for(Order, {"cents": -5}, value=load_frozen)


def test_a_dataclass_is_built_from_values_that_json_lacks():
    def decode(payload):
        return frozendict(lines=[frozendict(cents=5)], content=payload)

    assert received_for(Upload, b"\xff", value=decode) == Upload([Line(5)], b"\xff")


def test_a_dict_is_still_validated_where_a_frozendict_is_admitted():
    annotation = Order | frozendict[str, int]
    assert received_for(annotation, {"cents": 5}, value=json.loads) == Order(cents=5)


def test_the_class_as_the_decoder_reads_json():
    value = received_for(frozendict, {"cents": 5}, value=frozendict)
    assert repr(value) == repr(frozendict(cents=5))
