"""A default or a placeholder is not the key of a message that its producer sent without one."""

import warnings
from dataclasses import dataclass
from typing import Annotated, NewType
from uuid import NIL, UUID, uuid4

import pytest
from pydantic import BaseModel, Field
from pydantic_core import MISSING

from saferetry import App, header
from saferetry.errors import ConfigurationError, KeyReusedError
from saferetry.testing import make_message
from tests.support.protobuf import shop
from tests.support.service import whole_batches
from tests.worker.consumer.keyed import each_mode, ledger, mode, payment

__all__ = ["ledger", "mode", "whole_batches"]

pytestmark = pytest.mark.usefixtures("whole_batches")


def failures(letters):
    return [(letter.message.offset(), type(letter.exception)) for letter in letters]


@each_mode
async def test_other_content_under_the_nil_uuid_fails_and_a_copy_is_skipped(ledger):
    ledger.define(same=())
    letters = await ledger.feed(*(payment(str(NIL), cents) for cents in (1, 2, 1)))
    letters += await ledger.feed(payment(str(NIL), 3), payment(str(NIL), 1))
    assert failures(letters) == [(1, KeyReusedError), (3, KeyReusedError)]
    assert "the nil UUID" in str(letters[0].exception)
    assert (ledger.service.stored("cents"), ledger.events["skipped"]) == ([1], 2)


@pytest.mark.parametrize(
    "key",
    ["payment.id", ("payment.id",), header("id"), lambda each: UUID(each.id)],
    ids=["hex", "tuple", "header", "function"],
)
async def test_nil_uuid_is_no_proof_of_a_duplicate_whatever_same_lists(ledger, key):
    ledger.define(key=key, same=("payment.cents",))
    messages = [payment(NIL.hex, account=each, headers={"id": str(NIL)}) for each in "ab"]
    assert failures(await ledger.feed(*messages)) == [(1, KeyReusedError)]


async def test_uuids_may_count_from_zero(ledger):
    ledger.define(same=())
    ids = [str(UUID(int=number)) for number in range(3)]
    assert await ledger.feed(*map(payment, ids + ids), payment(ids[1], sent_at=1)) == []
    assert ledger.rows == ids


async def test_nil_uuid_may_be_one_part_of_a_key(ledger):
    ledger.define(key=("payment.account", "payment.id"), same=())
    resent = [payment("a", account=str(NIL), sent_at=time) for time in (1, 2)]
    assert (await ledger.feed(*resent), ledger.rows) == ([], ["a"])


type ProtobufOrder = shop.Order


@pytest.mark.parametrize(
    ("key", "lacking", "zero"),
    [
        ("payment.id", {"number": 1}, {"id": 0}),
        ("payment.first.count", {"number": 1}, {"first": {}}),
        (("payment.id", "payment.revision"), {"number": 1}, {"id": 0}),
    ],
    ids=["optional", "submessage", "every part"],
)
@pytest.mark.parametrize("takes", [shop.Order, ProtobufOrder], ids=["class", "alias"])
async def test_unset_protobuf_field_is_no_key_but_a_sent_zero_is(ledger, takes, key, lacking, zero):
    ledger.define(takes=takes, value=shop.Order, key=key, same=())
    orders = [shop.Order(**each).SerializeToString() for each in (lacking, zero, zero)]
    letters = await ledger.feed(*map(make_message, orders))
    assert failures(letters) == [(0, TypeError)]
    assert "which this message lacks" in str(letters[0].exception)
    assert (len(ledger.rows), ledger.events["skipped"]) == (1, 1)


async def test_zero_in_a_protobuf_field_without_presence_is_a_key(ledger):
    ledger.define(takes=shop.Order, key="payment.number", same=())
    order = shop.Order(number=0, sent_at=1).SerializeToString()
    assert (await ledger.feed(make_message(order)), ledger.keys) == ([], ["0"])


class Generated(BaseModel):
    id: UUID = Field(default_factory=uuid4)


class Other(BaseModel):
    id: int
    refund: bool


type Event = Generated
type Events = Other | Event
type Checked[T] = Annotated[T, "checked"]
type GeneratedId = Annotated[UUID, Field(default_factory=uuid4)]
Named = NewType("Named", Generated)


class Envelope(BaseModel):
    event: Event = Generated()


# Pydantic warns that a default in an alias has no effect, and then applies it.
with warnings.catch_warnings(action="ignore"):

    class WithAliasedId(BaseModel):
        id: GeneratedId


@pytest.mark.filterwarnings("ignore:The 'default_factory' attribute")
@pytest.mark.parametrize(
    "takes", [Event, Events, Checked[Event], Named, Envelope, WithAliasedId], ids=str
)
async def test_alias_does_not_hide_a_default_factory(ledger, takes):
    key = "payment.event.id" if takes is Envelope else "payment.id"
    ledger.define(takes=takes, key=key, same=(), writes=lambda _: False)
    sent = {"id": str(UUID(int=7))}
    letters = await ledger.feed({"event": {}}, {"event": sent, **sent})
    assert (failures(letters), ledger.keys) == ([(0, TypeError)], [sent["id"]])


@dataclass
class Annotation:
    id: Annotated[UUID, Field(default_factory=uuid4)]


@dataclass
class Aliased:
    id: GeneratedId


type Parcel = Annotation


@pytest.mark.filterwarnings("ignore:The 'default_factory' attribute")
@pytest.mark.parametrize("takes", [Annotation, Aliased, Parcel], ids=str)
def test_hidden_default_of_a_dataclass_is_refused(takes):
    def handle(event: takes): ...

    with pytest.raises(ConfigurationError, match=r"has a default for it.* remove the default"):
        App("shop").topic("events", key="event.id", same=())(handle)


@dataclass
class Omissible:
    id: str | MISSING = MISSING


async def test_sentinel_is_no_key(ledger):
    ledger.define(takes=Omissible, same=(), writes=lambda _: False)
    letters = await ledger.feed({}, {"id": "a"})
    assert (failures(letters), ledger.keys) == ([(0, TypeError)], ["a"])
    assert "not sentinel. Give the work its own ID" in str(letters[0].exception)


type Unresolved = NotImported  # noqa: F821
type Circular = Annotated[Circular | Generated, "circular"]


@pytest.mark.parametrize("takes", [Unresolved, Circular], ids=str)
def test_alias_that_cannot_be_resolved_is_accepted(takes):
    @dataclass
    class Holder:
        event: takes

    def handle(holder: Holder): ...

    app = App("shop")
    app.topic("events", value=lambda _: None, key="holder.event.id", same=())(handle)
    assert len(app._registry.topics) == 1
