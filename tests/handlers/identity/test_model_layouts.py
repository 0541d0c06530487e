"""A model's class is examined once, and again when Pydantic has rebuilt it."""

import dataclasses
from decimal import Decimal
from unittest import mock

import pydantic
import pytest
from pydantic.fields import FieldInfo
from pydantic_core import PydanticUndefined

from saferetry._handlers.identity.canonical import encode
from saferetry._handlers.identity.values import normal_number
from saferetry._values import models


@pytest.fixture
def line_class():
    return pydantic.create_model("Line", price=(Decimal, ...), currency=(str, "USD"))


def normal_form(value):
    return encode("line", value, normal=True)


def test_a_class_is_examined_once_for_a_whole_poll(line_class):
    lines = [line_class(price=cents) for cents in range(500)]
    with mock.patch.object(models, "pydantic_fields", wraps=models.pydantic_fields) as examine:
        normal_form(lines)
    assert examine.call_count == 1


def test_a_rebuild_with_another_default_is_noticed(line_class):
    assert normal_form(line_class(price=5)) == normal_form({"price": 5})
    line_class.model_fields["currency"].default = "EUR"
    line_class.model_rebuild(force=True)
    assert normal_form(line_class(price=5, currency="EUR")) == normal_form({"price": 5})
    in_dollars = {"price": 5, "currency": "USD"}
    assert normal_form(line_class(**in_dollars)) == normal_form(in_dollars)


def test_a_rebuild_with_a_further_field_is_noticed(line_class):
    normal_form(line_class(price=5))
    line_class.model_fields["quantity"] = FieldInfo(annotation=int, default=1)
    line_class.model_rebuild(force=True)
    assert normal_form(line_class(price=5)) == normal_form({"price": 5})
    assert normal_form(line_class(price=5, quantity=2)) == normal_form({"price": 5, "quantity": 2})


@pytest.mark.parametrize("absent", [dataclasses.MISSING, PydanticUndefined])
def test_a_field_that_holds_the_placeholder_for_no_default_is_left_out(absent):
    """A deserializer may mark an absent field in this way, and stored fingerprints omit it."""
    name = ("name", object, dataclasses.field(default=absent))
    patch_class = dataclasses.make_dataclass("Patch", [("customer", int), name])
    assert normal_form(patch_class(7, absent)) == normal_form({"customer": 7})
    assert normal_form(patch_class(7, None)) == normal_form({"customer": 7, "name": None})


def test_the_form_of_a_price_can_be_printed():
    """BSON's error for a value that it cannot encode may print the whole document."""
    assert "19.99" in repr(normal_number(Decimal("19.990")))
