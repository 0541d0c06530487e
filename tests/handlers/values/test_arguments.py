"""Models and other values that BSON lacks, as arguments and in keys."""

import datetime as dt
from collections.abc import Iterable
from dataclasses import InitVar, dataclass, field, make_dataclass
from decimal import Decimal
from itertools import count
from uuid import UUID, uuid4

import pytest
from pydantic import BaseModel, Field, HttpUrl, SecretStr, create_model

from saferetry.errors import ConfigurationError, KeyReusedError
from tests.support.driving import done
from tests.support.service import sync_only


class Order(BaseModel, extra="allow"):
    id: int = 7
    total: Decimal = Decimal(0)
    lines: list[int] = Field(default_factory=list)
    card: SecretStr | None = None
    margin: int = Field(default=0, exclude=True)
    _tenant: str = ""


class Event(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    at: dt.datetime = Field(default_factory=dt.datetime.now)


@dataclass(frozen=True)
class Credit:
    amount: int = field(default=0, compare=False, repr=False)


class Debit(Credit):
    pass


@dataclass
class Login:
    password: InitVar[str]

    def __post_init__(self, password):
        self._password = password


def modified(change):
    order = Order()
    change(order)
    return order


NewerOrder = create_model(
    "Order",
    __base__=Order,
    currency=(str, "EUR"),
    tags=(list[str], Field(default_factory=lambda: ["new"])),
    event=(Event, Field(default_factory=Event)),
)
NewerCredit = make_dataclass("Credit", ["amount", ("tags", list, field(default_factory=list))])
Ticket = create_model("Ticket", number=(int, Field(default_factory=count().__next__)))
EVENT = Event()

EQUAL = {
    "model": (Order(total="20.0"), Order(total="20.00", id=7)),
    "gained fields": (Order(total=1), NewerOrder(total=1)),
    "gained dataclass field": (Credit(1), NewerCredit(1)),
    "changed default": (Credit(0), make_dataclass("Credit", [("amount", int, 5)])(0)),
    "generated": (Event(), Event()),
    "generated, then sent on": (EVENT, Event.model_validate_json(EVENT.model_dump_json())),
    "set": ({0, 8, Decimal("1.10")}, frozenset([8, Decimal("1.1"), 0])),
    "timedelta": (dt.timedelta(days=1), dt.timedelta(hours=24)),
    "decimal": (Decimal("20.0"), Decimal("20.00")),
    "decimal and int": (Decimal("20.0"), 20),
}
DIFFERENT = {
    "field": (Order(total=1), Order(total=2)),
    "gained field": (Order(), NewerOrder(currency="USD")),
    "secret": (Order(card="1"), Order(card="2")),
    "excluded": (Order(margin=1), Order(margin=2)),
    "extra": (Order(colour=1), Order(colour=2)),
    "private": (Order(), modified(lambda order: setattr(order, "_tenant", "north"))),
    "modified default": (Order(), modified(lambda order: order.lines.append(1))),
    "given id": (Event(id=UUID(int=1)), Event(id=UUID(int=2))),
    "sequence": (Ticket(), Ticket()),
    "not in ==": (Credit(1), Credit(2)),
    "not a field": (Login("a"), Login("b")),
    "class": (Debit(1), NewerCredit(1)),
    "hidden in a key": ({Credit(1): 1}, {Credit(2): 1}),
    "set": ({Credit(1)}, {Credit(2)}),
    "url": (HttpUrl("https://a:1@example.com"), HttpUrl("https://a:2@example.com")),
    "long decimal": (Decimal(f"1.{1:040}"), Decimal(f"1.{2:040}")),
}


@pytest.fixture
def handle(service):
    @service.once()
    async def handle(key, value=Credit()):
        return service.runs

    return handle


async def test_equal_arguments_match_in_either_order(handle):
    for name, pair in EQUAL.items():
        for key, (first, second) in {name: pair, f"{name}, reversed": pair[::-1]}.items():
            assert await done(handle(key, [first])) == await done(handle(key, [second])), key


async def test_different_arguments_are_refused(handle):
    for key, (first, second) in DIFFERENT.items():
        assert await done(handle(key, first)) == await done(handle(key, first))
        with pytest.raises(KeyReusedError):
            await done(handle(key, second))
            pytest.fail(key)


async def test_different_arguments_are_refused_if_they_are_secret_tokens(handle):
    """A token gets no slow hash, so only the fingerprint itself tells two of them apart."""
    await done(handle("k", SecretStr("1" * 32)))
    with pytest.raises(KeyReusedError):
        await done(handle("k", SecretStr("2" * 32)))


async def test_model_with_a_field_that_cannot_be_compared_is_refused(handle):
    lazy = create_model("Lazy", lines=(Iterable[int], ...))
    with pytest.raises(ConfigurationError, match="cannot be compared"):
        await done(handle("k", lazy(lines=[1])))


@sync_only
async def test_default_listed_in_same_may_be_omitted_or_given(service):
    @service.once(same=("currency", "sentinel"))
    async def pay(key, currency="EUR", sentinel=object()):  # noqa: B008
        return service.runs

    assert pay("a") == pay("a", "EUR")
    assert pay("b", "EUR") == pay("b")
    with pytest.raises(KeyReusedError):
        pay("a", "USD")


async def test_model_is_restored_for_a_caller_that_retries(service):
    @service.once("order.id")
    async def ship(order):
        while order.lines:
            await service.insert(order.lines.pop())
        if service.runs == 1:
            raise LookupError

    order = Order(lines=[1, 2])
    with pytest.raises(LookupError):
        await done(ship(order))
    await done(ship(order))
    assert service.stored() == [1, 2]


async def test_redelivery_may_lack_the_id_that_an_earlier_handler_added(service):
    @service.once()
    async def store(key, order):
        await done(service.db.c.insert_one(order))

    @service.once()
    async def bill(key, order):
        return service.runs

    customer = {}
    service.plain_db.customers.insert_one(customer)
    for _ in range(2):
        order = {"customer": customer}
        await done(store("k", order))
        assert await done(bill("k", order)) == 2


@sync_only
async def test_key_path_reads_attributes_and_items_and_the_rest_is_compared(service):
    @service.once("request.order.id")
    async def place(request):
        return service.runs

    assert place({"order": Order()}) == place({"order": Order()}) != place({"order": Order(id=8)})
    with pytest.raises(KeyReusedError):
        place({"order": Order(total=1)})
    with pytest.raises(TypeError, match="the dict has no 'order'"):
        place({})


@sync_only
@pytest.mark.parametrize("key", [("tenant", "order"), lambda tenant, order: (tenant, order)])
async def test_parts_of_a_tuple_key_stay_apart(service, key):
    @service.once(key)
    async def place(tenant, order):
        return service.runs

    keys = [("a/b", "c"), ("a", "b/c"), ('a", "b', "c"), ("a", 'b", "c')]
    assert [place(*each) for each in keys * 2] == [1, 2, 3, 4] * 2
    with pytest.raises(TypeError, match="not NoneType"):
        place(None, "c")


@sync_only
async def test_malformed_key_option_is_refused_at_decoration(service):
    async def place(order): ...

    for key in [(), ("order", 1), "order.", "other.id"]:
        with pytest.raises(ConfigurationError, match="key"):
            service.once(key)(place)
