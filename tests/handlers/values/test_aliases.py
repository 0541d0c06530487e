"""A `type` alias of a result or an after-commit argument means what its value means."""

from dataclasses import dataclass
from decimal import Decimal
from enum import StrEnum
from typing import TypeAliasType, TypedDict
from uuid import UUID

import pytest
from bson import ObjectId
from pydantic import BaseModel, with_config

from saferetry import App
from saferetry.errors import ConfigurationError, StoredValueError
from saferetry.testing import MockClient, drain
from tests.handlers.values.storing import codec, read_back, stored
from tests.support.driving import done


class Accepted(BaseModel):
    cents: int


class Declined(BaseModel):
    cents: int


@dataclass
class Pending[T]:
    cents: T


class State(StrEnum):
    PAID = "paid"


@with_config(extra="ignore")
class Tolerant(TypedDict):
    cents: int


type Outcome = Accepted | Declined
type Maybe[T] = T | None
type Progress[T = int] = Pending[T] | Outcome
type Row[*Ts] = tuple[int, *Ts]
type Tree = Decimal | list[Tree]
type Unresolved = Undefined  # noqa: F821
type Document = dict[str, str]
type Status = str | State
type Lenient = Tolerant


async def test_each_member_of_an_aliased_union_comes_back(service):
    @service.once()
    async def pay(key) -> Outcome:
        await service.insert(key)
        return Accepted(cents=5) if key == "a" else Declined(cents=5)

    results = [await done(pay(key)) for key in "adad"]
    assert (list(map(type, results)), service.runs) == ([Accepted, Declined] * 2, 2)


def test_an_after_commit_argument_keeps_its_member():
    app = App("shop", MockClient(), database="shop")
    received = []

    @app.after_commit
    def notify(outcome: Outcome):
        received.append(outcome)

    @app.once(key="key")
    def pay(key):
        notify(Declined(cents=5))

    pay("k")
    drain(app)
    assert received == [Declined(cents=5)]


@pytest.mark.parametrize(
    ("alias", "value"),
    [
        (Maybe[Outcome], Declined(cents=5)),
        (Progress, Declined(cents=5)),
        (Progress[Decimal], Pending(Decimal("1.5"))),
        (Row[str, Decimal], (1, "a", Decimal(2))),
        (Tree, [Decimal(1), [Decimal(2)]]),
        (Unresolved, {"cents": 5}),
    ],
    ids=str,
)
def test_a_value_comes_back_under_any_kind_of_alias(alias, value):
    assert repr(read_back(value, stored_as=alias)) == repr(value)


@pytest.mark.parametrize("former", [Accepted | Declined, Declined], ids=str)
def test_an_alias_reads_what_was_stored_before_it_was_introduced(former):
    assert read_back(Declined(cents=5), stored_as=former, read_as=Outcome) == Declined(cents=5)


def test_an_alias_of_plain_data_reads_what_its_value_has_left_unchecked():
    document = {"_id": ObjectId(), "name": "ann"}
    assert read_back(document, stored_as=dict[str, str], read_as=Document) == document


def test_a_result_keeps_its_class_when_the_alias_gains_a_member_with_equal_fields():
    type Outcome = Declined | Accepted
    former = globals()["Outcome"]
    assert read_back(Accepted(cents=5), stored_as=former, read_as=Outcome) == Accepted(cents=5)


def test_an_alias_can_be_written_out():
    value = Accepted(cents=5)
    assert read_back(value, stored_as=Outcome, read_as=Declined | Accepted) == value


def test_a_result_that_0_17_stored_under_an_alias_is_read_and_written_alike():
    text = '{"data":{"cents":5},"by_alias":false,"unset":{}}'
    of_0_17 = {"type": "Outcome", "of_union": False, "json": text, "is_checked": True}
    assert codec(Outcome).decode(None, of_0_17) == Accepted(cents=5)
    assert stored(Outcome, Accepted(cents=5)).typed.items() >= of_0_17.items()


def test_a_member_that_bson_takes_for_another_keeps_its_class():
    assert read_back(State.PAID, stored_as=Status) is State.PAID


@pytest.mark.parametrize("name", ["return", "value"])
def test_a_value_follows_an_edit_of_its_alias_or_is_refused(name):
    text = "00000000-0000-0000-0000-000000000007"
    before, as_uuid, as_int = (TypeAliasType("OrderId", each) for each in (str, UUID, int))
    assert read_back(text, stored_as=before, read_as=as_uuid, name=name) == UUID(text)
    with pytest.raises(StoredValueError):
        read_back(text, stored_as=before, read_as=as_int, name=name)


def test_the_exact_form_that_0_18_stored_for_an_alias_of_plain_data_is_read():
    text = '{"data":{"name":"ann"},"by_alias":false,"unset":{}}'
    of_0_18 = {"type": "Document", "of_union": False, "json": text, "is_checked": True}
    assert codec(Document).decode({"name": "ann"}, of_0_18) == {"name": "ann"}


def test_a_typed_dict_behind_an_alias_may_ignore_extra_keys():
    class Wider(TypedDict):
        cents: int
        note: str

    value = {"cents": 5, "note": "x"}
    assert read_back(value, stored_as=Wider, read_as=Lenient, name="value") == {"cents": 5}


def test_a_declared_class_that_cannot_be_stored_is_not_called_undeclared():
    class Opaque:
        pass

    type Alias = Opaque
    with pytest.raises(ConfigurationError, match="Use its ID"):
        stored(Alias, Opaque())
