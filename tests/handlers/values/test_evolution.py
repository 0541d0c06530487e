"""A stored result comes back right or with an error, and generated arguments are explained."""

import datetime as dt
import itertools
import time
from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum
from typing import Annotated, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from dateutil import tz
from pydantic import (
    AfterValidator,
    AliasChoices,
    BaseModel,
    Field,
    PrivateAttr,
    create_model,
    model_validator,
)

from saferetry import App
from saferetry.errors import ConfigurationError, KeyReusedError, StoredValueError
from saferetry.testing import MockClient
from tests.handlers.values.storing import read_back
from tests.support.driving import done
from tests.support.service import sync_only


def handler(client, annotation, result=None):
    def pay(key):
        return result

    pay.__annotations__ = {"return": annotation}
    return App("evolution", client).once(key="key")(pay)


def repeat_as(annotation, before, result):
    client = MockClient()
    handler(client, before, result)("k")
    return handler(client, annotation)("k")


class Before(BaseModel):
    amount: int
    note: str = ""


class Aliased(BaseModel):
    cents: int = Field(0, validation_alias=AliasChoices("cents", "amount"))
    currency: str = "EUR"


class Required(BaseModel):
    cents: int = Field(validation_alias=AliasChoices("cents", "amount"))


class Migrated(BaseModel):
    cents: int = 0
    currency: str = "EUR"

    @model_validator(mode="before")
    @classmethod
    def rename(cls, data):
        return {"cents": data["amount"]} if "amount" in data else data


class Renamed(BaseModel):
    cents: int = 0


@dataclass
class RenamedDataclass:
    cents: int = 0


@pytest.mark.parametrize("model", [Aliased, Required, Migrated])
def test_renamed_field_gets_the_stored_value(model):
    assert repeat_as(model, Before, Before(amount=20)).cents == 20
    [nested] = repeat_as(list[model], list[Before], [Before(amount=20)])
    assert nested.cents == 20


@pytest.mark.parametrize("model", [Renamed, RenamedDataclass])
@pytest.mark.parametrize(
    ("before", "result"), [(Before, Before(amount=20)), (dict, {"amount": 20})]
)
def test_default_never_replaces_a_stored_value(model, before, result):
    with pytest.raises(StoredValueError, match="'cents' would get its default"):
        repeat_as(model, before, result)


@pytest.mark.parametrize("name", ["return", "value"])
def test_renamed_field_keeps_the_value_that_its_factory_has_generated(name):
    class Receipt(BaseModel):
        id: UUID = Field(default_factory=uuid4)

    class RenamedReceipt(BaseModel):
        receipt_id: UUID = Field(default_factory=uuid4, validation_alias="id")

    receipt = Receipt()
    rebuilt = read_back(receipt, stored_as=Receipt, read_as=RenamedReceipt, name=name)
    assert rebuilt.receipt_id == receipt.id


@pytest.mark.parametrize("name", ["return", "value"])
def test_renamed_field_that_was_unset_stays_out_of_a_partial_update(name):
    class Patch(BaseModel):
        title: str | None = None
        note: str | None = None

    class RenamedPatch(BaseModel):
        title: str | None = None
        comment: str | None = Field(None, validation_alias="note")

    patches = [Patch(title="a"), Patch(title="b")]
    rebuilt = read_back(patches, stored_as=list[Patch], read_as=list[RenamedPatch], name=name)
    updates = [each.model_dump(exclude_unset=True) for each in rebuilt]
    assert updates == [{"title": "a"}, {"title": "b"}]


def test_replaced_default_does_not_make_a_field_take_the_one_that_has_its_alias_as_a_name():
    class Customer(BaseModel):
        id: int = Field(alias="_id")
        external_id: int = Field(alias="id")

    former = create_model("Customer", __base__=Customer, note=(str, ""))
    present = create_model("Customer", __base__=Customer, tier=(int, 0))
    assert repeat_as(present, former, former(_id=1, id=2)) == present(_id=1, id=2)


def test_field_may_be_added_or_removed():
    class Added(Before):
        currency: str = "EUR"

    class Removed(BaseModel):
        amount: int

    stored = Before(amount=20, note="a")
    assert repeat_as(Added, Before, stored) == Added(amount=20, note="a")
    assert repeat_as(Removed, Before, stored) == Removed(amount=20)


class Moment(dt.datetime):
    pass


class Zone(ZoneInfo):
    """Like pendulum's."""


class Stamped(BaseModel):
    at: dt.datetime


@pytest.mark.parametrize("zone", [tz.gettz("Europe/Berlin"), Zone("Europe/Berlin")])
@pytest.mark.parametrize("fold", [0, 1])
@pytest.mark.parametrize(
    ("kind", "annotation"),
    [(dt.datetime, dt.datetime), (Moment, dt.datetime), (Moment, Moment), (Moment, Stamped)],
)
def test_time_in_the_repeated_hour_keeps_its_instant_and_offset(zone, fold, kind, annotation):
    moment = kind(2026, 10, 25, 2, 30, 0, 123456, zone, fold=fold)
    pay = handler(MockClient(), annotation, Stamped(at=moment) if annotation is Stamped else moment)
    for result in (pay("k"), pay("k")):
        assert getattr(result, "at", result).isoformat() == moment.isoformat()


def test_generated_private_attribute_is_ignored():
    minutes = itertools.count()

    class Order(BaseModel):
        id: int
        _seen: dt.datetime = PrivateAttr(
            default_factory=lambda: dt.datetime(2026, 1, 1, 0, next(minutes), tzinfo=dt.UTC)
        )

    @App("private", MockClient()).once(key="key")
    def place(key, order):
        return order.id

    assert [place("k", Order(id=1)) for _ in range(2)] == [1, 1]
    with pytest.raises(KeyReusedError):
        place("k", Order(id=2))


def test_error_names_a_generated_field_that_is_compared():
    ticks = itertools.count(time.time())

    class Order(BaseModel):
        received: float = Field(default_factory=lambda: next(ticks))

    place = App("generated", MockClient()).once(key="key")(lambda key, order: "placed")
    place("k", Order())
    with pytest.raises(KeyReusedError, match="Order.received"):
        place("k", Order())


@sync_only
async def test_stop_iteration_leaves_a_handler_as_it_is(service):
    @service.app.once(key="key")
    def inner(key):
        return next(service.db.c.find())

    @service.app.once(key="key")
    def outer(key):
        try:
            return inner(key)
        except StopIteration:
            return "nothing"

    with pytest.raises(StopIteration):
        inner("k")
    assert outer("k") == "nothing"


async def test_date_is_a_key(service):
    @service.once()
    async def close_day(key):
        await service.insert(service.runs)

    for day in (1, 2, 1):
        await done(close_day(dt.date(2026, 1, day)))
    assert service.stored() == [1, 2]
    assert [record["_id"]["key"] for record in service.records.find()] == [
        "2026-01-01",
        "2026-01-02",
    ]


def test_plain_result_that_fits_several_new_types_keeps_its_own_or_is_refused():
    assert repeat_as(Before | dict, dict, {"amount": 1}) == {"amount": 1}
    with pytest.raises(StoredValueError, match="several of the declared types"):
        repeat_as(Before | Required, dict, {"amount": 1})


class Line(TypedDict):
    price: Decimal


class Invoice(TypedDict):
    lines: list[Line]


@pytest.mark.parametrize("name", ["return", "value"])
def test_plain_dict_keeps_the_keys_that_its_new_typed_dict_lacks(name):
    invoice = {"_id": 7, "lines": [{"price": "1.50", "note": "gift"}]}
    rebuilt = read_back(invoice, stored_as=dict, read_as=Invoice, name=name)
    assert rebuilt == {"_id": 7, "lines": [{"price": Decimal("1.50"), "note": "gift"}]}


def test_keys_of_a_plain_dict_become_their_new_enum():
    class Currency(StrEnum):
        EUR = "EUR"

    [key] = read_back({"EUR": 1}, stored_as=dict[str, int], read_as=dict[Currency, int])
    assert key is Currency.EUR


def test_stored_key_does_not_move_to_another_item_when_a_validator_sorts_them():
    by_price = AfterValidator(lambda lines: sorted(lines, key=lambda line: line["price"]))
    lines = [{"price": "2", "note": "gift"}, {"price": "1"}]
    sorted_lines = Annotated[list[Line], by_price]
    cheapest, _ = read_back(lines, stored_as=list, read_as=sorted_lines, name="value")
    assert cheapest == {"price": Decimal(1)}


def test_plain_argument_becomes_a_model_that_needs_only_some_of_its_keys():
    data = {"_id": 7, "amount": 1, "note": "gift"}
    rebuilt = read_back(data, stored_as=dict, read_as=Before, name="value")
    assert rebuilt == Before(amount=1, note="gift")


@pytest.mark.parametrize("text", ["", '{"data": '])
def test_damaged_result_is_refused(text):
    client = MockClient("mongodb://localhost/shop")
    pay = handler(client, Before, Before(amount=1))
    pay("k")
    damage = client.shop.saferetry_records.update_one({}, {"$set": {"result_v2.json": text}})
    assert damage.modified_count == 1
    with pytest.raises(StoredValueError, match="unreadable"):
        pay("k")


def test_typed_result_is_refused_with_an_outdated_pydantic(monkeypatch):
    monkeypatch.setattr("pydantic.TypeAdapter.validate_python", lambda self, value: value)
    with pytest.raises(ConfigurationError, match=r"Pydantic 2\.11 or later"):
        handler(MockClient(), Before, Before(amount=1))("k")
