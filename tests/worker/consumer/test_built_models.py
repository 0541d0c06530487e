"""The validators of a model that `value=` has built do not run again."""

import json

import pydantic
import pytest

from saferetry import App
from saferetry.testing import MockClient, feed


class Order(pydantic.BaseModel):
    cents: int

    @pydantic.model_validator(mode="after")
    def add_fee(self):
        self.cents += 5
        return self


ORDER = {"cents": 100}
# Each has an annotation, its data, and a function that finds the order.
SHAPES = {
    "dict": (dict[str, Order], {"a": ORDER}, lambda value: value["a"]),
    "dict of lists": (dict[str, list[Order]], {"a": [ORDER]}, lambda value: value["a"][0]),
    "dict of tuples": (dict[str, tuple[Order, ...]], {"a": [ORDER]}, lambda value: value["a"][0]),
    "list of dicts": (list[dict[str, Order]], [{"a": ORDER}], lambda value: value[0]["a"]),
}


@pytest.mark.parametrize("builds_models", [True, False], ids=["models", "plain data"])
@pytest.mark.parametrize(("declared", "data", "find"), SHAPES.values(), ids=SHAPES)
def test_a_validator_runs_once(declared, data, find, builds_models):
    app = App("shop", MockClient(), database="shop")
    decode = pydantic.TypeAdapter(declared).validate_json if builds_models else json.loads
    seen = []

    @app.topic("orders", value=decode, batch=False)
    def book(orders: declared):
        seen.append(find(orders).cents)

    feed(app, "orders", json.dumps(data).encode())

    assert seen == [105]
