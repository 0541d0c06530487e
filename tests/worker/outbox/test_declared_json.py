"""`publish` refuses a class that declares other JSON than would be sent, and names both forms."""

import dataclasses
import datetime as dt
import itertools
import json
import math
import re
import traceback
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Annotated

import bson.json_util
import pydantic
import pytest
from bson import ObjectId
from pydantic import BaseModel, Field, PlainSerializer, SecretStr
from pydantic.alias_generators import to_camel
from typing_extensions import TypedDict

from saferetry import App
from saferetry._worker.outbox.messages import new_message
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, drain, feed
from tests.support.driving import done

PRIVATE = "hunter2"
ID = ObjectId()
NOON = dt.datetime(2024, 2, 29, 12, tzinfo=dt.UTC)


class Computed(BaseModel):
    cents: int

    @pydantic.computed_field
    def double(self) -> int:
        return self.cents * 2


class Renamed(BaseModel):
    cents: int = Field(0, serialization_alias="Cents")


class Enclosing(BaseModel, arbitrary_types_allowed=True):
    id: ObjectId
    lines: list[Renamed]


@pydantic.dataclasses.dataclass
class Validated:
    cents: int = Field(serialization_alias="Cents")


@dataclass
class Login:
    name: str
    password: Annotated[str, Field(exclude=True)]


@dataclass
class InheritedLogin(Login):
    pass


@dataclass
class DefaultLogin:
    name: str
    password: str = Field(exclude=True)


class Credentials(TypedDict):
    password: Annotated[str, Field(exclude=True)]


@dataclass
class Account:
    logins: list[Credentials]


@pydantic.with_config(alias_generator=to_camel)
@dataclass
class Camel:
    total_cents: int


@dataclass
class Converted:
    price: Annotated[Decimal, PlainSerializer(float)] | None


@dataclass
class Masked:
    card: str

    @pydantic.field_serializer("card")
    def mask(self, card):
        return card[-2:]


@dataclass
class Unresolved:
    password: "Annotated[str, Field(exclude=True)]"
    owner: "Missing" = None  # noqa: F821


def payload_of(value):
    return new_message("events", value, None, None)["value"]


def refusal_of(value):
    with pytest.raises(TypeError, match=r"app\.publish") as caught:
        payload_of(value)
    assert PRIVATE not in "".join(traceback.format_exception(caught.value))
    return str(caught.value)


def advised_forms(value, *, advised_for=None):
    """Return what is published after following each piece of advice, in its order."""
    calls = re.findall(
        r"(?:value|pydantic|dataclasses)\.\S+\(.*?\)(?=\. |, and|$)",
        refusal_of(advised_for or value),
    )
    names = {"value": value, "pydantic": pydantic, "dataclasses": dataclasses, "bson": bson}
    return [json.loads(payload_of(eval(call, names))) for call in calls]  # noqa: S307


@pytest.mark.parametrize(
    ("value", "former", "declared"),
    [
        (Computed(cents=5), {"cents": 5}, {"cents": 5, "double": 10}),
        (Renamed(cents=5), {"cents": 5}, {"Cents": 5}),
        (Validated(cents=5), {"cents": 5}, {"Cents": 5}),
        (
            Enclosing(id=ID, lines=[Renamed(cents=5)]),
            {"id": {"$oid": str(ID)}, "lines": [{"cents": 5}]},
            {"id": {"$oid": str(ID)}, "lines": [{"Cents": 5}]},
        ),
    ],
)
def test_a_model_with_two_forms_is_refused_with_a_call_for_each(value, former, declared):
    assert advised_forms(value) == [former, declared]


@pytest.mark.parametrize(
    ("value", "declared"),
    [
        (Login("ann", PRIVATE), {"name": "ann"}),
        (InheritedLogin("ann", PRIVATE), {"name": "ann"}),
        (DefaultLogin("ann", PRIVATE), {"name": "ann"}),
        (Account([{"password": PRIVATE}]), {"logins": [{}]}),
        (Camel(5), {"totalCents": 5}),
        (Converted(Decimal("1.5")), {"price": 1.5}),
        (Masked(PRIVATE), {"card": "r2"}),
    ],
)
def test_a_dataclass_with_pydantics_rules_is_refused_with_a_call_for_each_form(value, declared):
    former = json.loads(json.dumps(dataclasses.asdict(value), default=str))
    assert advised_forms(value) == [declared, former]


class Owned(Computed, arbitrary_types_allowed=True):
    owner: ObjectId | None = None


@dataclass
class OwnedLogin(Login):
    owner: ObjectId | None = None


def test_the_advice_still_works_once_an_optional_object_id_is_set():
    former = {"cents": 5, "owner": {"$oid": str(ID)}}
    forms = advised_forms(Owned(cents=5, owner=ID), advised_for=Owned(cents=5))
    assert forms == [former, {**former, "double": 10}]


@pytest.mark.parametrize("first_owner", [None, ID], ids=["unset", "set"])
def test_the_advice_works_for_a_dataclass_with_an_object_id(first_owner):
    declared = {"name": "ann", "owner": {"$oid": str(ID)}}
    first = OwnedLogin("bob", PRIVATE, first_owner)
    forms = advised_forms(OwnedLogin("ann", PRIVATE, ID), advised_for=first)
    assert forms == [declared, {**declared, "password": PRIVATE}]


def test_the_advice_works_for_a_root_model_of_a_list():
    former = {"cents": 5, "owner": {"$oid": str(ID)}}
    forms = advised_forms(pydantic.RootModel[list[Owned]]([Owned(cents=5, owner=ID)]))
    assert forms == [[former], [{**former, "double": 10}]]


def test_the_advice_still_reads_back_once_a_renamed_field_is_set():
    class Discounted(Computed):
        discount: int = Field(0, serialization_alias="Discount")

    former, _ = advised_forms(Discounted(cents=5, discount=2), advised_for=Discounted(cents=5))
    assert former == {"cents": 5, "discount": 2}


def test_the_advice_keeps_aliases_that_are_also_read():
    class Aliased(Computed, alias_generator=to_camel, populate_by_name=True):
        total_cents: int = 0

    former, _ = advised_forms(Aliased(cents=5))
    assert former == {"cents": 5, "totalCents": 0}


def test_the_advice_keeps_aliases_beside_a_field_that_is_written_under_its_name():
    class Stored(Computed, alias_generator=to_camel, populate_by_name=True):
        id: str = Field(validation_alias="_id", serialization_alias="id")
        total_cents: int = 0

    former, _ = advised_forms(Stored(cents=5, id="a"))
    assert former == {"cents": 5, "id": "a", "totalCents": 0}


def test_no_call_of_pydantic_is_advised_for_a_dataclass_that_it_cannot_use():
    assert "publish a dict" in refusal_of(Unresolved(PRIVATE))
    assert "dump_python" not in refusal_of(Unresolved(PRIVATE))


@pytest.mark.parametrize("value", [Computed(cents=5), Login("ann", PRIVATE), Unresolved(PRIVATE)])
def test_such_a_class_is_found_at_any_depth(value):
    enclosing = dataclasses.make_dataclass("Event", ["parts"])
    assert type(value).__name__ in refusal_of({"event": enclosing([value])})


def test_rules_that_change_nothing_leave_the_bytes_as_they_are():
    @pydantic.with_config(alias_generator=to_camel)
    @dataclass
    class Harmless:
        at: dt.datetime
        price: Annotated[Decimal, PlainSerializer(str)]
        cents: Annotated[int, Field(gt=0)]

    assert payload_of(Harmless(NOON, Decimal("1.50"), 5)) == (
        b'{"at":"2024-02-29T12:00:00+00:00","price":"1.50","cents":5}'
    )


def test_a_dataclass_that_pydantic_cannot_use_needs_no_check_without_rules():
    @dataclass
    class Plain:
        cents: Annotated[int, Field(gt=0)] = field(metadata={"alias": "another library's"})
        owner: "Missing" = None  # noqa: F821

    assert payload_of(Plain(5)) == b'{"cents":5,"owner":null}'


def test_a_validator_is_no_rule_for_serialization():
    @dataclass
    class Checked:
        cents: int
        owner: "Missing" = None  # noqa: F821

        @pydantic.field_validator("cents")
        @classmethod
        def check(cls, cents):
            return cents

    assert payload_of(Checked(5)) == b'{"cents":5,"owner":null}'


def test_a_serializer_that_varies_is_not_a_second_form():
    ticks = itertools.count()

    class Stamped(BaseModel):
        cents: int

        @pydantic.model_serializer(mode="wrap")
        def stamp(self, write):
            return {**write(self), "sent": next(ticks)}

    class StampedAndComputed(Stamped, Computed):
        pass

    assert payload_of(Stamped(cents=5)) == b'{"cents":5,"sent":0}'
    assert "computed field" in refusal_of(StampedAndComputed(cents=5))


def test_a_model_with_an_undeclared_none_is_still_sent():
    class Note(BaseModel):
        cents: int
        text: str = None

    assert payload_of(Note(cents=5)) == b'{"cents":5}'


def test_the_refusal_of_a_secret_advises_no_call_that_sends_asterisks():
    class Token(Computed):
        token: SecretStr

    secret = SecretStr(PRIVATE)
    for value in (Token(cents=5, token=secret), Login(secret, ""), {"token": secret}):
        assert "get_secret_value()" in refusal_of(value)
        assert "dump" not in refusal_of(value)


def test_feed_takes_what_publish_refuses():
    app = App("shop", MockClient(), database="shop")
    received = []

    class Stored(Computed, arbitrary_types_allowed=True):
        id: ObjectId

    @app.topic("events")
    def handle(event: Stored):
        received.append(event)

    feed(app, "events", Stored(id=ID, cents=5))
    assert received == [Stored(id=ID, cents=5)]


async def test_a_handler_that_publishes_an_excluded_field_stores_nothing(service):
    @service.once()
    async def handle(key):
        service.app.publish("events", Login(key, PRIVATE))

    with pytest.raises(TypeError, match="standard dataclass"):
        await done(handle("ann"))
    assert service.plain_db.saferetry_outbox.count_documents({}) == 0


class Basket(BaseModel):
    lines: list[Computed]


@pytest.mark.parametrize("lines", [[], [Computed(cents=5)]])
def test_a_fallback_under_except_type_error_commits(lines):
    app = App("shop", MockClient(), database="shop")

    @app.once(key="key")
    def handle(key):
        basket = Basket(lines=lines)
        try:
            app.publish("events", basket)
        except TypeError:
            app.publish("events", basket.model_dump(mode="json", round_trip=True))

    handle("ann")
    (message,) = drain(app)
    assert Basket.model_validate_json(message.value) == Basket(lines=lines)


async def name_the_error(failure):
    return type(failure.exception).__name__


@pytest.mark.parametrize("refused", [Basket(lines=[Computed(cents=5)]), Login("ann", PRIVATE)])
async def test_a_refused_class_leaves_the_key_free(service, refused):
    events = [refused, {"lines": []}]

    @service.once(on_failure=service.api.function(name_the_error))
    async def handle(key):
        service.app.publish("events", events.pop(0))
        return "sent"

    with pytest.raises(ConfigurationError, match=r"app\.publish") as caught:
        await done(handle("ann"))
    assert isinstance(caught.value, TypeError)
    assert await done(handle("ann")) == "sent"


async def test_a_value_that_cannot_be_sent_fails_its_call(service):
    @service.once(on_failure=service.api.function(name_the_error))
    async def handle(key):
        service.app.publish("events", {"ratio": math.nan})

    assert await done(handle("ann")) == "TypeError"


def forwarding_app(event_for):
    app = App("shop", MockClient(), database="shop")

    @app.topic("orders", dead_letters="dead")
    def handle(order: dict):
        app.publish("events", event_for(order))

    return app


def test_a_refused_class_makes_no_dead_letter():
    app = forwarding_app(Basket.model_validate)
    with pytest.raises(ConfigurationError, match="computed field"):
        feed(app, "orders", {"lines": []}, {"lines": [{"cents": 5}]})


def test_a_value_that_cannot_be_sent_makes_a_dead_letter():
    app = forwarding_app(lambda order: {"ratio": float(order["ratio"])})
    (letter,) = feed(app, "orders", {"ratio": "nan"}, {"ratio": "1"})
    assert type(letter.exception) is TypeError


def test_a_value_on_which_a_serializer_fails_makes_a_dead_letter():
    @dataclass
    class Shipped:
        day: Annotated[dt.date, PlainSerializer(dt.date.isoformat)]

    app = forwarding_app(lambda order: Shipped(NOON.date() if order else PRIVATE))
    (letter,) = feed(app, "orders", {}, {"id": 1})
    assert type(letter.exception) is TypeError
    assert PRIVATE not in "".join(traceback.format_exception(letter.exception))
    assert len(drain(app)) == 1
