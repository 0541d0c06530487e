"""A call whose argument has a field that a worker lacks waits for a worker that has it."""

import enum
from collections import deque
from dataclasses import dataclass, make_dataclass
from decimal import Decimal

import pytest
from pydantic import (
    AliasChoices,
    BaseModel,
    Field,
    Json,
    RootModel,
    computed_field,
    create_model,
    model_serializer,
    model_validator,
    with_config,
)
from typing_extensions import TypedDict

from saferetry import App
from saferetry.errors import StoredValueError
from saferetry.testing import MockClient, drain
from tests.support.clock import shorten_backoff
from tests.support.driving import done
from tests.worker.outbox.running import committing, pending, running

Kind = enum.Enum("Kind", "SALE")


class Refund(BaseModel):
    cents: int


class NewRefund(Refund):
    currency: str = "EUR"


class Lenient(Refund, extra="ignore"):
    pass


class Open(Refund, extra="allow"):
    pass


class Renamed(BaseModel):
    amount: int = Field(validation_alias=AliasChoices("amount", "cents"))


class Merged(BaseModel):
    text: str

    @model_validator(mode="before")
    @classmethod
    def merge(cls, data):
        return data if "text" in data else {"text": f"{data['cents']} {data['currency']}"}


class Decorated(BaseModel):
    """It is stored through its serializer, because `Json` does not accept its own value."""

    numbers: Json[list[int]]

    @computed_field
    def total(self) -> int:
        return sum(self.numbers)

    @model_serializer(mode="wrap")
    def add_version(self, serialize):
        return {**serialize(self), "version": 2}


@dataclass(frozen=True)
class Line:
    cents: int


@with_config({"extra": "ignore"})
@dataclass
class LenientLine:
    cents: int


class Totals(TypedDict):
    net: Decimal


class NewTotals(Totals):
    tax: Decimal


@with_config({"extra": "ignore"})
class LenientTotals(TypedDict):
    net: Decimal


NewLine = make_dataclass("NewLine", [("cents", int), ("currency", str)], frozen=True)
YEN = NewRefund(cents=5, currency="JPY")
TAXED = {"net": Decimal(1), "tax": Decimal(2)}


def holder(item, **config):
    return create_model("Holder", item=(item, ...), __config__=config)


def worker(client, annotation):
    """Return an app, its after-commit function, and the list of what that function gets."""
    app, received = App("shop", client), []

    @app.after_commit
    def refund(argument: annotation):
        received.append(argument)

    return app, refund, received


def store(client, annotation, value):
    app, refund, _ = worker(client, annotation)
    app.once(key="key")(lambda key: refund(value))("k")


def run_with(client, annotation):
    app, _, received = worker(client, annotation)
    drain(app)
    return received


@pytest.mark.parametrize(
    ("old", "new", "value"),
    [
        (Refund, NewRefund, YEN),
        (Renamed, NewRefund, YEN),
        (Line, NewLine, NewLine(5, "JPY")),
        (set[Line], set[NewLine], {NewLine(5, "JPY"), NewLine(6, "EUR")}),
        (Totals, NewTotals, TAXED),
        (list[Refund], list[NewRefund], [NewRefund(cents=1), YEN]),
        (deque[Refund], deque[NewRefund], deque([YEN])),
        (dict[str, Refund], dict[str, NewRefund], {"a": YEN}),
        (dict[Kind, Refund], dict[Kind, NewRefund], {Kind.SALE: YEN}),
        (RootModel[list[Refund]], Many := RootModel[list[NewRefund]], Many([YEN])),
        (holder(Refund, extra="ignore"), Holder := holder(NewRefund), Holder(item=YEN)),
    ],
)
def test_a_call_waits_for_a_worker_that_has_its_field(old, new, value):
    client = MockClient()
    store(client, new, value)
    with pytest.raises(StoredValueError, match="waits for a worker that has the field"):
        run_with(client, old)
    assert run_with(client, new) == [value]


@pytest.mark.parametrize(
    ("old", "new", "value", "expected"),
    [
        (Refund, NewRefund, NewRefund(cents=5), Refund(cents=5)),
        (NewRefund, Refund, Refund(cents=5), NewRefund(cents=5)),
        (Lenient, NewRefund, YEN, Lenient(cents=5)),
        (LenientLine, NewLine, NewLine(5, "JPY"), LenientLine(5)),
        (LenientTotals, NewTotals, TAXED, {"net": 1}),
        (
            Outer := holder(Line, extra="ignore"),
            NewOuter := holder(NewLine),
            NewOuter(item=NewLine(5, "JPY")),
            Outer(item=Line(5)),
        ),
        (set[Line], set[Line], {Line(5), Line(6)}, {Line(5), Line(6)}),
        (Open, NewRefund, YEN, Open(cents=5, currency="JPY")),
        (Renamed, Refund, Refund(cents=5), Renamed(amount=5)),
        (Merged, NewRefund, YEN, Merged(text="5 JPY")),
        (Decorated, Decorated, Decorated(numbers="[1]"), Decorated(numbers="[1]")),
        (dict[Kind, int], dict[Kind, int], {Kind.SALE: 1}, {Kind.SALE: 1}),
    ],
)
def test_a_call_runs_if_no_value_is_lost_unawares(old, new, value, expected):
    client = MockClient()
    store(client, new, value)
    assert run_with(client, old) == [expected]


def test_the_remedy_for_a_removed_field_also_suits_a_dataclass_that_stores_its_default():
    client = MockClient()
    before = make_dataclass("Line", [("cents", int), ("currency", str, "EUR")])
    store(client, before, before(5))
    with pytest.raises(StoredValueError, match='set extra="ignore"'):
        run_with(client, Line)
    assert run_with(client, LenientLine) == [LenientLine(5)]


async def test_an_old_worker_keeps_the_call(service, monkeypatch):
    shorten_backoff(monkeypatch, 0.01, "AFTER_COMMIT_CALL")
    received = []

    def define(app, annotation):
        @app.after_commit
        def refund(argument: annotation):
            received.append(argument)

        return refund

    new = App(service.app.name, service.client)
    define(service.app, Refund)
    await committing(service)(define(new, NewRefund), YEN)
    async with running(service) as until:
        await until(lambda: received or pending(service, error="StoredValueError"))
    assert received == []
    await done(drain(new))
    assert received == [YEN]
