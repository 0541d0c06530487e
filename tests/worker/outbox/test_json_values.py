"""Published models, dataclasses and dicts are JSON that a consumer reads back equal."""

import datetime as dt
import enum
import json
import subprocess
import sys
import traceback
from dataclasses import dataclass
from decimal import Decimal
from typing import Annotated, Any, TypedDict
from uuid import UUID, uuid4

import pydantic
import pytest
from bson import ObjectId
from pydantic import BaseModel, Field, SecretStr

from saferetry import App
from saferetry._worker.outbox.messages import new_message
from saferetry.testing import MockClient, feed
from tests.support.driving import done

PRIVATE = "hunter2"


class Colour(enum.Enum):
    RED = "red"


@dataclass
class Plain:
    id: ObjectId
    at: dt.datetime
    day: dt.date
    delay: dt.timedelta
    price: Decimal
    colour: Colour
    tags: frozenset[str]
    counts: dict[UUID, tuple[int, float]]


class Aliased(BaseModel):
    order_id: UUID = Field(alias="orderId")
    at: dt.datetime
    price: Decimal


class Stored(BaseModel, arbitrary_types_allowed=True):
    id: ObjectId = Field(alias="_id")
    at: dt.datetime


class Row(TypedDict):
    id: ObjectId
    order: Aliased


@pydantic.dataclasses.dataclass
class Validated:
    cents: int = Field(alias="Cents")


class Revealed(BaseModel):
    token: SecretStr

    @pydantic.field_serializer("token")
    def reveal(self, token):
        return token.get_secret_value()


class Lossy(BaseModel):
    token: SecretStr | None = None
    ratio: float | None = None
    note: str = Field("", exclude=True)
    anything: Any = None


NOW = dt.datetime(2024, 2, 29, 1, 2, 3, 456789, dt.UTC)
ALIASED = Aliased(orderId=uuid4(), at=NOW, price=Decimal("0.10000000000000000001"))
PLAIN = Plain(
    id=ObjectId(),
    at=NOW,
    day=NOW.date(),
    delay=-dt.timedelta(400, 5, 6),
    price=Decimal("1.10"),
    colour=Colour.RED,
    tags=frozenset("é"),
    counts={uuid4(): (2**70, 0.1)},
)
CYCLE = {"text": PRIVATE}
CYCLE["self"] = CYCLE


def payload_of(value):
    return new_message("events", value, None, None)["value"]


def consumed(annotation, value):
    app = App("shop", MockClient(), database="shop")
    received = []

    @app.topic("events")
    def handle(event: annotation):
        received.append(event)

    feed(app, "events", value)
    return received


@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Plain, PLAIN),
        (Aliased, ALIASED),
        (Stored, Stored(_id=ObjectId(), at=NOW)),
        (Row, {"id": ObjectId(), "order": ALIASED}),
        (Validated, Validated(Cents=5)),
        (Revealed, Revealed(token=PRIVATE)),
        (dict, {"a": [1, None, True, {"é": 0.5}]}),
    ],
)
def test_consumer_reads_the_value_back_equal(annotation, value):
    assert consumed(annotation, payload_of(value)) == [value]


def test_feed_takes_values_with_an_object_id():
    assert consumed(Plain, PLAIN) == [PLAIN]


@pytest.mark.parametrize(
    "value",
    [
        Lossy(token=PRIVATE),
        Lossy(ratio=float("nan")),
        Lossy(note=PRIVATE),
        Lossy(anything={PRIVATE: NOW}),
        {"nested": Lossy(token=PRIVATE)},
        {PRIVATE: SecretStr(PRIVATE)},
        {PRIVATE: float("inf")},
        {PRIVATE: Decimal("NaN")},
        {PRIVATE: PRIVATE.encode()},
        {PRIVATE: "\ud800"},
        {(PRIVATE,): 1},
        {1: PRIVATE, "1": PRIVATE},
        CYCLE,
        Aliased,
    ],
)
def test_what_would_be_lost_is_refused_without_the_data(value):
    with pytest.raises(TypeError, match=r"app\.publish") as caught:
        payload_of(value)
    assert PRIVATE not in "".join(traceback.format_exception(caught.value))


def test_dicts_and_dataclasses_do_not_need_pydantic():
    script = """
import dataclasses, sys
sys.modules["pydantic"] = None
from saferetry._worker.outbox.messages import new_message
line = dataclasses.make_dataclass("Line", ["cents"])(5)
assert new_message("events", {"line": line}, None, None)["value"] == b'{"line":{"cents":5}}'
"""
    assert subprocess.run([sys.executable, "-c", script], check=False).returncode == 0


async def test_value_is_stored_as_the_bytes_it_had_at_the_call(service):
    @service.once()
    async def handle(key):
        event = {"id": key}
        service.app.publish("events", event)
        event.clear()

    await done(handle("a"))
    assert service.plain_db.saferetry_outbox.distinct("value") == [b'{"id":"a"}']


class StrictPayment(BaseModel, strict=True, arbitrary_types_allowed=True):
    id: ObjectId = Field(alias="_id")
    cents: int
    at: dt.datetime
    refunds: tuple[ObjectId, ...] = ()


class StrictNote(BaseModel, strict=True, arbitrary_types_allowed=True):
    id: ObjectId = Field(alias="_id")
    text: str


class LaxPayment(StrictPayment, strict=False):
    pass


class StrictCents(LaxPayment):
    cents: pydantic.StrictInt


@pytest.mark.parametrize(
    ("annotation", "cents", "expected"),
    [
        *[
            (annotation, cents, expected)
            for annotation in (StrictPayment, StrictCents, StrictNote | StrictPayment)
            for cents, expected in [(1, [1]), (True, []), ("1", [])]
        ],
        (LaxPayment, "1", [1]),
    ],
)
def test_object_id_leaves_a_model_as_strict_as_it_is(annotation, cents, expected):
    app = App("shop", MockClient(), database="shop")
    received = []

    @app.topic("events", dead_letters="dead")
    def handle(payments: list[annotation]):
        received.extend(payment.cents for payment in payments)

    _id = {"$oid": str(ObjectId())}
    payment = {"_id": _id, "cents": cents, "at": NOW.isoformat(), "refunds": [_id]}
    letters = feed(app, "events", json.dumps([payment]))
    assert (received, len(letters)) == (expected, 1 - len(expected))


@pytest.mark.parametrize("strict", [False, True])
def test_object_id_reaches_a_validator_that_discards_anything_else(strict):
    only_ids = pydantic.BeforeValidator(lambda given: given if type(given) is ObjectId else None)

    class Refund(pydantic.BaseModel, arbitrary_types_allowed=True, strict=strict):
        payment: Annotated[ObjectId, only_ids]

    app = App("shop", MockClient(), database="shop")
    received = []

    @app.topic("events", dead_letters="dead")
    def handle(refund: Refund):
        received.append(refund.payment)

    payment = ObjectId()
    letters = feed(app, "events", {"payment": {"$oid": str(payment)}}, {"payment": 7})
    assert (received, len(letters)) == ([payment], 1)
