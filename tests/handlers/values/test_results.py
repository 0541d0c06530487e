"""Results come back as the type that the handler declares."""

import datetime as dt
import enum
import sys
from dataclasses import dataclass, field
from decimal import Decimal
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Generic, NamedTuple, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import beanie
import pydantic
import pytest
from bson import Decimal128, ObjectId
from pydantic import BaseModel, Field, SecretStr
from pymongo import InsertOne
from pymongo.results import BulkWriteResult, DeleteResult, InsertOneResult, UpdateResult

from saferetry.errors import ConfigurationError, KeyReusedError, StoredValueError
from tests.support.driving import done
from tests.support.service import async_only, sync_only

T = TypeVar("T")
NOON = dt.datetime(2026, 3, 1, 12, 0, 0, 123456, tzinfo=ZoneInfo("Europe/Paris"))
Status = enum.Enum("Status", "PAID")


class Receipt(BaseModel):
    total: Decimal
    note: str = ""


class Refund(Receipt):
    pass


class Awkward(BaseModel, strict=True, extra="forbid"):
    number: int = Field(alias="Number")
    token: SecretStr
    margin: int = Field(default=0, exclude=True)
    rate: Annotated[Decimal, pydantic.PlainSerializer(round)]
    status: Status
    url: pydantic.HttpUrl
    raw: dict[str, Any]

    @pydantic.computed_field
    def double(self) -> int:
        return 2 * self.number


class Page(BaseModel, Generic[T]):
    items: list[T]


class Cents(BaseModel):
    amount: Annotated[int, pydantic.AfterValidator(lambda euros: euros * 100)]


class OwnInit(BaseModel):
    number: int = Field(alias="Number")

    def __init__(self, **fields):
        super().__init__(**fields)


class ImplicitOptional(BaseModel):
    note: str = None


class Embedded(BaseModel):
    numbers: pydantic.Json[list[int]]


@dataclass(frozen=True)
class Parcel:
    id: ObjectId
    weight: float = field(default=1.0, compare=False)


class Point(NamedTuple):
    x: int
    y: int


class Totals(TypedDict):
    net: Decimal


AWKWARD = Awkward(
    Number=1,
    token=SecretStr("s3cret"),
    margin=5,
    rate=Decimal("1.25"),
    status=Status.PAID,
    url="https://example.com/a",
    raw={"$date": NOON, "_id": ObjectId(), "n": Decimal128("1.0"), "b": b"\xff"},
)
DECLARED = [
    (Receipt, Receipt(total="1.50")),
    ("list[Receipt] | None", [Receipt(total=1)]),
    (Receipt | None, None),
    (Receipt | Refund, Refund(total=1)),
    (Awkward, AWKWARD),
    (Annotated[Decimal, pydantic.PlainSerializer(float)], Decimal("1.50")),
    (OwnInit, OwnInit(Number=1)),
    (ImplicitOptional, ImplicitOptional()),
    (Embedded, Embedded(numbers="[1]")),
    (Page[Receipt], Page[Receipt](items=[Receipt(total=1)])),
    (pydantic.RootModel[set[int]], pydantic.RootModel[set[int]]({1})),
    (Parcel, Parcel(ObjectId(), 2.5)),
    (set[Parcel], {Parcel(ObjectId())}),
    (Point, Point(1, 2)),
    (Totals, {"net": Decimal(1)}),
    (str | Decimal, Decimal("20.00")),
    (str | Decimal, "20.00"),
    (dt.date, NOON.date()),
    (dt.datetime, NOON),
    (Status, Status.PAID),
    (dict[int, int], {1: 2}),
    (dict[Status, Path], {Status.PAID: Path("a")}),
    (dict[str, Any], {"total": Decimal(1)}),
    (tuple[IPv4Address, dt.timedelta], (IPv4Address(1), dt.timedelta(1))),
]


def deploy(service, annotation, result):
    """Define the handler anew, as a deployment does."""
    results = [result]

    def handle(key):
        service.runs += 1
        service.db.c.insert_one({})
        return results[0]

    async def handle_async(key):
        service.runs += 1
        await service.db.c.insert_one({})
        return results[0]

    function = handle_async if service.api.is_async else handle
    function.__annotations__["return"] = annotation
    return service.app.once(key="key")(function)


async def test_first_and_repeated_calls_return_the_declared_type(service):
    for key, (annotation, result) in enumerate(DECLARED):
        for _ in range(2):
            returned = await done(deploy(service, annotation, result)(key))
            assert returned == result
            assert repr(returned) == repr(result)
    assert service.runs == len(DECLARED)


async def test_nested_calls_return_the_declared_type(service):
    inner = deploy(service, Point, Point(1, 2))

    @service.once()
    async def outer(key):
        return [(await done(inner(key))).y for _ in range(2)]

    assert await done(outer("k")) == [2, 2]


@sync_only
async def test_empty_sum_among_decimals_is_not_refused(service):
    handle = deploy(service, list[Decimal], [Decimal(1), sum([])])
    assert handle("k") == handle("k") == [1, 0]


async def test_unset_fields_stay_unset(service):
    handle = deploy(service, list[Receipt], [Receipt(total=1), Receipt(total=1, note="")])
    for _ in range(2):
        receipts = await done(handle("k"))
        assert [each.model_fields_set for each in receipts] == [{"total"}, {"total", "note"}]


async def test_declared_write_results_are_rebuilt(service):
    @service.once()
    async def write(key) -> tuple[InsertOneResult, UpdateResult, DeleteResult, BulkWriteResult]:
        return (
            await done(service.db.c.insert_one({"_id": 1})),
            await done(service.db.c.update_one({"_id": 2}, {"$set": {"n": 1}}, upsert=True)),
            await done(service.db.c.delete_one({"_id": 1})),
            await done(service.db.c.bulk_write([InsertOne({})])),
        )

    insert = deploy(service, InsertOneResult, InsertOneResult(7, acknowledged=True))
    for _ in range(2):
        inserted, updated, deleted, bulk = await done(write("k"))
        assert (inserted.inserted_id, updated.upserted_id) == (1, 2)
        assert deleted.deleted_count == bulk.inserted_count == 1
        assert (await done(insert("k"))).inserted_id == 7


@async_only
async def test_beanie_document_as_argument_and_result(service):
    class Order(beanie.Document):
        total: int

        class Settings:
            use_revision = True
            use_state_management = True

    await beanie.init_beanie(service.db, document_models=[Order])

    @service.once()
    async def place(key, order: Order) -> Order:
        return await order.insert()

    order = Order(total=5)
    first = await place("k", order)
    assert first == await place("k", order) == await place("k", Order(total=5))
    assert (first.id, first.revision_id) == (order.id, order.revision_id)
    with pytest.raises(KeyReusedError):
        await place("k", Order(total=6))
    first.total = 7
    await first.save()
    assert service.stored("total", "Order") == [7]


@async_only
async def test_unfetched_beanie_link_is_rebuilt(service):
    class Customer(beanie.Document):
        pass

    class Invoice(beanie.Document):
        customer: beanie.Link[Customer]

    await beanie.init_beanie(service.db, document_models=[Customer, Invoice])
    customer = await Customer().insert()
    await Invoice(customer=customer).insert()
    handle = deploy(service, Invoice, await Invoice.find_one())
    for _ in range(2):
        assert await (await handle("k")).customer.fetch() == customer


async def test_on_failure_may_declare_a_type_of_its_own(service):
    async def refund(failure) -> Refund:
        return Refund(total=1)

    @service.once(on_failure=service.api.function(refund))
    async def pay(key) -> Receipt:
        raise ValueError

    assert await done(pay("k")) == await done(pay("k")) == Refund(total=1)


@sync_only
async def test_type_of_on_failure_is_not_applied_to_an_unannotated_result(service):
    def pay(key):
        return {"total": "1"}

    def refund(failure) -> Refund: ...

    service.app.once(key="key")(pay)("k")
    assert service.app.once(key="key", on_failure=refund)(pay)("k") == {"total": "1"}


@async_only
async def test_local_class_is_resolved_despite_an_unresolvable_parameter(service):
    @dataclass
    class Local:
        number: int

    @service.once()
    async def pay(key: "Unknown") -> "Local":  # noqa: F821
        return Local(1)

    assert await done(pay("k")) == await done(pay("k")) == Local(1)


@sync_only
async def test_wrong_or_unresolvable_annotation_leaves_a_plain_result_alone(service):
    annotations = [Receipt, Decimal, Point, None, int, "Unknown", "not an expression", 7, [int], T]
    for index, annotation in enumerate(annotations):
        for result in ({"total": "1"}, "1", [1, 2]):
            handle = deploy(service, annotation, result)
            key = f"{index} {result}"
            assert handle(key) == handle(key) == result


@sync_only
async def test_without_pydantic_plain_results_work_and_others_name_the_extra(service, monkeypatch):
    deploy(service, Point, Point(1, 2))("point")
    deploy(service, Decimal, Decimal(1))("decimal")
    monkeypatch.setitem(sys.modules, "pydantic", None)
    handle = deploy(service, Point, Point(1, 2))
    assert handle("point") == [1, 2]
    assert handle("k") == handle("k") == (1, 2)
    with pytest.raises(ConfigurationError, match=r"\[pydantic\]"):
        deploy(service, Decimal, Decimal(1))("new")
    with pytest.raises(StoredValueError, match=r"\[pydantic\]"):
        deploy(service, Decimal, Decimal(1))("decimal")


async def test_result_that_would_come_back_changed_is_not_committed(service):
    for annotation, result in [(Cents, Cents(amount=1)), (Receipt, Refund(total=1))]:
        with pytest.raises(ConfigurationError, match="come back changed"):
            await done(deploy(service, annotation, result)("k"))
    assert service.stored() == []


async def test_stored_result_that_no_longer_fits_is_an_error_and_does_not_run_again(service):
    await done(deploy(service, Receipt, Receipt(total=1, note="s3cret"))("model"))
    await done(deploy(service, dict, {"note": "s3cret"})("dict"))
    await done(deploy(service, Receipt | Refund, Refund(total=1))("union"))
    for key, annotation in [("model", Cents), ("dict", Receipt), ("union", Receipt)]:
        with pytest.raises(StoredValueError, match=r"is missing|not among") as caught:
            await done(deploy(service, annotation, None)(key))
        assert "s3cret" not in str(caught.value)
    assert service.runs == 3


@sync_only
async def test_stored_result_follows_a_compatible_change_of_its_type(service):
    newer = pydantic.create_model("Newer", __base__=Receipt, currency=(str, "EUR"))
    deploy(service, Receipt, Receipt(total=1))("model")
    deploy(service, dict, {"total": "1"})("dict")
    handle = deploy(service, newer, None)
    assert handle("model") == handle("dict") == newer(total=1)


@sync_only
async def test_records_are_shared_with_0_2(service):
    deploy(service, Point, Point(1, 2))("point")
    deploy(service, Receipt, Receipt(total="1.50"))("model")
    plain = {"total": "1.50", "note": ""}
    assert service.stored("result", "saferetry_records") == [[1, 2], plain]

    service.records.update_many({}, {"$unset": {"arguments_v2": 1, "result_v2": 1}})
    assert deploy(service, Point, None)("point").y == 2
    assert deploy(service, Receipt, None)("model") == plain  # 0.2 cannot have returned a model
