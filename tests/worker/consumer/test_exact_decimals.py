"""A `Decimal` in a typed message has the digits that were sent, and other fields are unaffected."""

import datetime as dt
import itertools
from dataclasses import dataclass
from decimal import Decimal
from random import Random
from typing import Annotated, Any, TypedDict

import pydantic
import pytest
from bson import Decimal128, ObjectId
from pydantic import AfterValidator, BaseModel, BeforeValidator, Field
from pydantic_core import core_schema
from typing_extensions import TypeAliasType

from saferetry import App
from saferetry.testing import AsyncMockClient, MockClient, feed

LARGE = "99999999999999.99"
THIRD = "33.3333333333333333"
ID = ObjectId("65f000000000000000000000")


class Payment(BaseModel):
    amount: Decimal


class StrictPayment(BaseModel, strict=True, arbitrary_types_allowed=True):
    amount: Decimal
    at: dt.datetime | None = None
    count: int = 0
    ratio: float = 0
    id: ObjectId | None = None
    details: Any = None


@dataclass
class PlainPayment:
    amount: Decimal


class PaymentDict(TypedDict):
    amount: Decimal


class TextId:
    """An annotation for an ID that is text in JSON, and an `ObjectId` in Python."""

    @classmethod
    def __get_pydantic_core_schema__(cls, _source, _handler):
        return core_schema.json_or_python_schema(
            json_schema=core_schema.no_info_after_validator_function(
                ObjectId, core_schema.str_schema()
            ),
            python_schema=core_schema.is_instance_schema(ObjectId),
        )


def consume(annotation, payload):
    """Return what the handler gets, or else the exception of the dead letter."""
    app = App("shop", MockClient(), database="shop")
    received = []

    @app.topic("payments", dead_letters="dead")
    def handle(value: annotation):
        received.append(value)

    letters = feed(app, "payments", payload)
    return letters[0].exception if letters else received[0]


@pytest.mark.parametrize(
    "number",
    [
        LARGE,
        f"-{LARGE}",
        "1.000000000000000001",
        "9007199254740993.0",
        "9007199254740993e-2",
        "1.2345678901234567891E+5",
        "266225741351149.12",  # its float ends in .125
        "1125899906842624.2",
        "1e-400",
        "123456789012345678901234567890",
        "19.99",
    ],
)
def test_a_number_keeps_its_digits(number):
    assert consume(Payment, f'{{"amount": {number}}}').amount == Decimal(number)
    assert consume(Decimal, number) == Decimal(number)


@pytest.mark.parametrize("kind", [Payment, StrictPayment, PlainPayment, PaymentDict])
def test_numbers_that_are_one_float_stay_apart(kind):
    numbers = [LARGE, "99999999999999.98", "99999999999999.985"]
    payload = ",".join(f'{{"amount": {number}}}' for number in numbers)
    assert consume(list[kind], f"[{payload}]") == [kind(amount=Decimal(x)) for x in numbers]


@pytest.mark.parametrize(
    "neighbour", ["0.30000000000000004", "1.2345678901234567e-05", '"1.2.3.4.5.6.7.8.9 "']
)
def test_a_number_keeps_its_digits_among_other_long_ones(neighbour):
    payload = f"[{neighbour}, {LARGE}, {neighbour}]"
    assert consume(tuple[Any, Decimal, Any], payload)[1] == Decimal(LARGE)


def test_an_async_handler_gets_the_digits():
    app = App("shop", AsyncMockClient(), database="shop")
    received = []

    @app.topic("payments")
    async def handle(payment: Payment):
        received.append(payment.amount)

    feed(app, "payments", f'{{"amount": {LARGE}}}')
    assert received == [Decimal(LARGE)]


@pytest.mark.parametrize("object_id", ["null", '{"$oid": "65f000000000000000000000"}'])
def test_other_fields_get_the_same_number_as_a_plain_float(object_id):
    payment = consume(
        StrictPayment,
        f'{{"details": [{LARGE}, 0.5, "{LARGE}"], "amount": {LARGE}, "ratio": {LARGE}, '
        f'"at": "2024-02-29T00:00:00", "id": {object_id}}}',
    )
    assert payment.amount == Decimal(LARGE)
    assert payment.details == [float(LARGE), 0.5, LARGE]
    assert [type(each) for each in (payment.ratio, *payment.details)] == [float, float, float, str]


def test_a_strict_model_stays_strict():
    error = consume(StrictPayment, f'{{"amount": {LARGE}, "count": "1"}}')
    assert [each["loc"] for each in error.errors()] == [("count",)]


def test_malformed_json_gets_pydantics_error():
    assert consume(Payment, f'{{"amount": {LARGE}').errors()[0]["type"] == "json_invalid"


@pytest.mark.parametrize(
    ("annotation", "expected"),
    [
        (Decimal | str, Decimal(LARGE)),
        (int | Decimal | None, Decimal(LARGE)),
        (float | Decimal, float(LARGE)),
        (Annotated[Decimal, Field(ge=Decimal(LARGE))], Decimal(LARGE)),
        (Annotated[Decimal, AfterValidator(lambda amount: amount * 100)], Decimal(LARGE) * 100),
        (Annotated[Decimal, BeforeValidator(lambda given: max(given, 0))], Decimal(LARGE)),
        (Annotated[Decimal, BeforeValidator(lambda given: Decimal(str(given)))], Decimal(LARGE)),
    ],
)
def test_unions_constraints_and_validators_see_the_digits(annotation, expected):
    (value,) = consume(list[annotation], f"[{LARGE}]")
    assert (type(value), value) == (type(expected), expected)


def test_a_limit_is_not_met_by_rounding():
    limited = Annotated[Decimal, Field(lt=Decimal(LARGE))]
    assert isinstance(consume(list[limited], f"[{LARGE}]"), pydantic.ValidationError)


@pytest.mark.parametrize("notation", [".16g", ".17g", ".17f", ".18e", ".20g"])
def test_a_price_that_c_has_printed_arrives_in_its_short_form(notation):
    prices = [Decimal(cents) / 100 for cents in range(1, 10_000)]
    payload = ",".join(f"{float(price):{notation}}" for price in prices)
    assert consume(list[Decimal], f"[{payload}]") == prices


@pytest.mark.parametrize(
    ("number", "expected"),
    [
        ("-19.989999999999998", "-19.99"),
        ("9876543210.9899998", "9876543210.99"),  # twelve digits of its own
        ("98765432109.990005", "98765432109.990005"),  # thirteen
        ("19.989999999999999", "19.989999999999999"),  # the same float, but not as C prints it
    ],
)
def test_only_a_printed_float_of_up_to_twelve_digits_is_shortened(number, expected):
    payload = f'[{{"amount": {number}}}, {{"amount": {LARGE}}}]'
    amounts = [str(payment.amount) for payment in consume(list[Payment], payload)]
    assert amounts == [expected, LARGE]


def test_a_printed_price_does_not_cost_another_number_its_digits():
    class Line(BaseModel):
        price: Decimal = Field(decimal_places=2)
        rate: Any

        def model_post_init(self, _context):
            self.rate = Decimal(str(self.rate))

    line = consume(Line, f'{{"price": 19.989999999999998, "rate": {THIRD}}}')
    assert (line.price, line.rate) == (Decimal("19.99"), Decimal(THIRD))


@pytest.mark.parametrize("digits", [16, 17, 18])
def test_random_long_amounts_stay_exact(digits):
    random = Random(digits)
    amounts = [
        Decimal(random.randrange(10 ** (digits - 1), 10**digits)).scaleb(-random.randint(1, digits))
        for _ in range(1_000)
    ]
    assert consume(list[Decimal], f"[{','.join(map(str, amounts))}]") == amounts


@pytest.mark.parametrize("number", [THIRD, "98765432109.990005", "10000000000000000.01"])
@pytest.mark.parametrize(
    ("annotation", "convert"),
    [
        (Decimal, Decimal),
        (float | Decimal, float),
        (Annotated[Decimal, AfterValidator(Decimal128)], Decimal128),
        (Annotated[Decimal, AfterValidator(lambda x: round(x, 2))], lambda x: round(Decimal(x), 2)),
        (Annotated[Decimal, BeforeValidator(lambda given: max(given, 0))], Decimal),
    ],
    ids=["plain", "union", "converted", "quantized", "compared"],
)
def test_a_long_number_arrives_beside_an_id_that_is_text_only_in_json(annotation, convert, number):
    payload = f'["{ID}", {number}, {LARGE}]'
    expected = (ID, convert(number), Decimal(LARGE))
    assert consume(tuple[TextId, annotation, Decimal], payload) == expected


def test_a_limit_beside_such_an_id_is_met_by_the_digits_that_were_sent():
    limited = Annotated[Decimal, Field(le=Decimal(THIRD))]  # whose float is larger
    assert consume(tuple[TextId, limited], f'["{ID}", {THIRD}]') == (ID, Decimal(THIRD))


@pytest.mark.parametrize("number", ["33.3333333333333334", "100.000000000000000001"])
def test_a_limit_that_is_exceeded_does_not_blame_such_an_id(number):
    limited = Annotated[Decimal, Field(le=Decimal(number[:-1] + "0"))]
    error = consume(tuple[TextId, limited], f'["{ID}", {number}]')
    assert [each["loc"] for each in error.errors()] == [(1,)]


def test_a_validator_is_told_that_a_long_number_comes_from_json():
    def from_cents(amount, info):
        return amount / 100 if info.mode == "json" else amount

    annotation = list[Annotated[Decimal, AfterValidator(from_cents)]]
    assert consume(annotation, f"[{LARGE}]") == [Decimal(LARGE) / 100]


def test_an_error_about_the_digits_is_printed_as_the_model_says():
    class Private(BaseModel, hide_input_in_errors=True):
        amount: Decimal = Field(le=100)

    text = str(consume(Private, '{"amount": 100.000000000000000001}'))
    assert text.startswith("1 validation error for Private\n")
    assert "input_value" not in text


@pytest.mark.parametrize("pattern", ["", "^(?!XXX)"], ids=["plain", "Python's pattern"])
def test_a_models_configuration_applies_to_its_type_aliases_beside_a_long_number(pattern):
    code = TypeAliasType("code", Annotated[str, Field(pattern=pattern)])

    class Exchange(Payment, str_to_upper=True, regex_engine="python-re"):
        sold: code
        bought: code

        @pydantic.model_validator(mode="after")
        def check(self):
            assert self.sold != self.bought
            return self

    exchange = consume(Exchange, f'{{"amount": {LARGE}, "sold": "eur", "bought": "usd"}}')
    assert dict(exchange) == {"amount": Decimal(LARGE), "sold": "EUR", "bought": "USD"}


def test_a_dataclass_may_have_a_field_named_model_config():
    @dataclass
    class Training(PlainPayment):
        model_config: dict | None = None

    assert consume(Training, f'{{"amount": {LARGE}}}') == Training(Decimal(LARGE))


def test_a_float_printed_with_17_digits_still_fits_a_type_that_rules_them_out():
    cents = Annotated[Decimal, Field(decimal_places=2)]
    assert consume(list[cents], "[19.989999999999998]") == [Decimal("19.99")]
    assert consume(list[cents], "[98765432109.990005]") == [Decimal("98765432109.99")]
    assert "19.9900000000000001" in str(consume(list[cents], "[19.9900000000000001]"))


@pytest.mark.parametrize("notation", [".16g", ".17f", ".18e", ".20g"])
def test_so_does_a_float_printed_with_another_precision(notation):
    cents = Annotated[Decimal, Field(decimal_places=2)]
    assert consume(list[cents], f"[{9.95:{notation}}]") == [Decimal("9.95")]


@pytest.mark.parametrize(
    ("union", "text"),
    [
        (dt.date | dt.datetime, '"2024-02-29T00:00:00"'),
        (dt.datetime | str, '"2024-02-29T12:00:00Z"'),
        (Decimal | str, '"1.5"'),
    ],
)
def test_a_union_beside_a_long_number_is_read_as_from_json(union, text):
    payload = f'[{{"amount": {LARGE}}}, {text}, {LARGE}]'
    assert consume(tuple[Payment, union, Any], payload) == (
        Payment(amount=Decimal(LARGE)),
        pydantic.TypeAdapter(union).validate_json(text),
        float(LARGE),
    )


def test_a_long_number_that_a_union_takes_as_a_float_fails_no_message():
    payload = '[19.989999999999998, "1.5", "2024-02-29T12:00:00Z"]'
    annotation = tuple[Decimal | float, Decimal, dt.datetime | str]
    noon = dt.datetime(2024, 2, 29, 12, tzinfo=dt.UTC)
    assert consume(annotation, payload) == (19.99, Decimal("1.5"), noon)


@pytest.mark.parametrize(
    "convert", [Decimal128, lambda amount: int(amount * 100)], ids=["Decimal128", "cents"]
)
def test_a_decimal_that_a_validator_converts_keeps_its_digits_beside_a_union(convert):
    annotation = tuple[Annotated[Decimal, AfterValidator(convert)], dt.datetime | str]
    amount, _ = consume(annotation, f'[{LARGE}, "2024-02-29T12:00:00Z"]')
    assert amount == convert(Decimal(LARGE))


def test_a_number_keeps_its_digits_if_a_string_beside_it_has_the_same():
    annotation = tuple[Decimal, Decimal | str]
    assert consume(annotation, f'[{LARGE}, "{LARGE}"]') == (Decimal(LARGE), Decimal(LARGE))


def test_the_message_fails_if_the_digits_would_change_another_field():
    def from_german(given):
        return given.replace(".", "").replace(",", ".") if isinstance(given, str) else given

    annotation = tuple[Annotated[Decimal, BeforeValidator(from_german)], dt.date | dt.datetime]
    error = consume(annotation, f'[{LARGE}, "2024-02-29T00:00:00"]')
    assert "send it as a string" in str(error)


@pytest.mark.parametrize(
    "convert", [Decimal128, lambda amount: round(amount * 100)], ids=["Decimal128", "cents"]
)
def test_quotes_do_not_change_an_amount_that_a_validator_converts(convert):
    def from_german(given):
        return given.replace(".", "").replace(",", ".") if isinstance(given, str) else given

    kind = Annotated[Decimal, BeforeValidator(from_german), AfterValidator(convert)]
    payload = '[19.989999999999998, "2024-02-29T12:00:00Z"]'
    amount, _ = consume(tuple[kind, dt.datetime | str], payload)
    assert amount == convert(Decimal("19.99"))


@pytest.mark.parametrize("readings_per_tick", [1, 2, 3, 4, 5])
def test_a_default_from_a_clock_does_not_cost_the_digits(readings_per_tick):
    readings = itertools.count()

    class Stamped(BaseModel):
        amount: Decimal
        due: dt.datetime | str
        received: int = Field(default_factory=lambda: next(readings) // readings_per_tick)

    payload = f'{{"amount": {LARGE}, "due": "2024-02-29T12:00:00Z"}}'
    assert consume(Stamped, payload).amount == Decimal(LARGE)


def test_a_field_that_is_made_from_the_amount_and_a_union_keeps_the_digits():
    class Keyed(BaseModel):
        amount: Decimal
        due: dt.datetime | str
        key: str = ""

        def model_post_init(self, _context):
            self.key = f"{self.amount} {self.due}"

    payload = f'{{"amount": {LARGE}, "due": "2024-02-29T12:00:00Z"}}'
    assert consume(Keyed, payload).key == f"{LARGE} 2024-02-29 12:00:00+00:00"


def test_a_number_whose_float_is_whole_stays_a_decimal_beside_a_union():
    payload = '[12345678901234567.89, "2024-02-29T12:00:00Z"]'
    amount, _ = consume(tuple[int | Decimal, dt.datetime | str], payload)
    assert amount == Decimal("12345678901234567.89")


def test_an_ordinary_message_is_validated_once():
    seen = []
    counted = Annotated[Decimal, AfterValidator(seen.append)]
    payload = f'[19.99, 0.30000000000000004, 1709164800000000000, "{LARGE}", "1.2.3.4.5.6.7.8.9 "]'
    consume(tuple[counted, float, int, Decimal, str], payload)
    assert seen == [Decimal("19.99")]
