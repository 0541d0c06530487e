"""Sentinels, Protobuf messages and template strings are compared, by calls and by topics."""

from dataclasses import dataclass
from types import SimpleNamespace

import pytest
from google.protobuf.struct_pb2 import ListValue
from pydantic import BaseModel
from pydantic_core import MISSING
from typing_extensions import Sentinel  # the builtin `sentinel` from Python 3.15 on

from saferetry._handlers.identity.comparable import comparable_form
from saferetry._handlers.identity.fingerprint import incomparable
from saferetry.errors import ConfigurationError, KeyReusedError, TransactionUsageError
from saferetry.testing import make_message
from tests.handlers.identity.fixed_records import USES, as_in_table
from tests.support.driving import done
from tests.support.protobuf import later_shop, shop
from tests.worker.consumer.keyed import each_mode, ledger, mode

__all__ = ["ledger", "mode"]

UNSET = Sentinel("UNSET")


class Address(BaseModel, frozen=True):
    city: str | MISSING = MISSING


class Patch(BaseModel):
    id: str
    email: str | MISSING | None = MISSING
    address: Address | MISSING = MISSING
    sent_at: int = 0


@dataclass
class Credit:
    cents: int


@dataclass
class Debit:
    cents: int


def greeting(name):
    return t"Dear {name}"


def stock(*names):
    return shop.Order(stock={name: {"sku": name} for name in names}).stock


def listed(*items):
    value = ListValue()
    value.extend(items)
    return value


# Another form for one of these would refuse the repeat of finished work.
VALUES_BY_FORM = {
    "('sentinel', 'UNSET')": [UNSET, Sentinel("UNSET", repr="<unset>")],
    "('sentinel', 'MISSING')": [MISSING],
    "('protobuf Line', ('mapping', [(1, 'a'), (2, 3)]))": [
        shop.Line(sku="a", count=3),
        later_shop.Line(article="a", count=3),
        shop.Line.FromString(later_shop.Line(article="a", count=3, note="new").SerializeToString()),
    ],
    "('protobuf Return', ('mapping', [(1, 'a'), (2, 3)]))": [shop.Return(sku="a", count=3)],
    "('protobuf Order', {})": [shop.Order(), shop.Order(number=0)],
    "('protobuf Order', ('mapping', [(1, 0)]))": [shop.Order(id=0)],
    "('protobuf Order', ('mapping', [(5, [{}]), (6, ['a']), (7, {'b': {}})]))": [
        shop.Order(lines=[{}], tags=["a"], stock={"b": {}})
    ],
    "('protobuf list', ['a', 'b'])": [shop.Order(tags=["a", "b"]).tags],
    "('template', [['Dear ', ''], [['Ann', None, '']]])": [greeting("Ann"), t"Dear {'Ann'}"],
}


@pytest.mark.parametrize("form", VALUES_BY_FORM)
def test_equal_values_have_their_frozen_form(form):
    assert {comparable_form(each).decode() for each in VALUES_BY_FORM[form]} == {form}


def test_fingerprint_of_such_a_value_is_frozen():
    record = as_in_table(USES["argument"]([UNSET, shop.Line(sku="a"), greeting("Ann")]))
    assert record == {"key": "1", "arguments": "f1850b73becf5aa4", "arguments_v2": {}}


@pytest.mark.parametrize(
    ("first", "repeat", "other"),
    [
        (Patch(id="a"), Patch(id="a", email=MISSING), Patch(id="a", email=None)),
        (UNSET, UNSET, "UNSET"),
        ({"note": UNSET}, {"note": UNSET}, {"note": MISSING}),
        ({Address()}, {Address()}, {Address(city="Ulm")}),
        (shop.Line(sku="a"), later_shop.Line(article="a"), shop.Return(sku="a")),
        (stock("a", "b"), stock("b", "a"), stock("a", "c")),
        (listed(1, "a"), listed(1.0, "a"), listed("a", 1)),
        (greeting(Credit(5)), greeting(Credit(5)), greeting(Debit(5))),
        (t"{1:>5}", t"{1:>5}", t"{1:<5}"),
    ],
    ids=["PATCH", "sentinel", "dict", "set", "Protobuf", "map", "ListValue", "template", "format"],
)
async def test_argument_is_compared(service, first, repeat, other):
    @service.once()
    async def apply(key, change):
        await service.insert(service.runs)

    await done(apply("k", first))
    await done(apply("k", repeat))
    with pytest.raises(KeyReusedError):
        await done(apply("k", other))
    assert service.stored() == [1]


@pytest.mark.parametrize(
    ("make", "list_in"),
    [
        (lambda: {"note": UNSET, "tags": []}, lambda change: change["tags"]),
        (shop.Order, lambda change: change.tags),
        (lambda: shop.Order().tags, lambda change: change),
        (lambda: greeting([]), lambda change: change.values[0]),
    ],
    ids=["sentinel", "Protobuf", "Protobuf list", "template"],
)
async def test_rerun_gets_the_original_value(service, make, list_in):
    @service.once(retry_on=TimeoutError)
    async def apply(key, change):
        list_in(change).append("paid")
        await service.insert(1, tags=list(list_in(change)))
        if service.runs == 1:
            raise TimeoutError

    await done(apply("k", make()))
    await done(apply("k", make()))
    assert (service.stored("tags"), service.runs) == ([["paid"]], 2)


async def test_protobuf_map_is_not_copied_and_a_rerun_after_its_change_is_refused(service):
    @service.once(retry_on=TimeoutError)
    async def apply(key, lines):
        lines["a"].count += 1
        raise TimeoutError

    with pytest.raises(TransactionUsageError, match="cannot be copied"):
        await done(apply("k", stock("a")))


async def test_passing_a_listed_sentinel_default_is_like_omitting_it(service):
    @service.once(same=("order", "note"))
    async def place(key, order, note=UNSET):
        await service.insert(service.runs)

    await done(place("k", 7))
    await done(place("k", 7, UNSET))
    with pytest.raises(KeyReusedError):
        await done(place("k", 7, None))
    assert service.stored() == [1]


async def test_path_through_a_sentinel_gives_that_sentinel(service):
    @service.once(key="patch.id", same=("patch.address.city",))
    async def update(patch):
        await service.insert(service.runs)

    await done(update(Patch(id="a")))
    await done(update(Patch(id="a", address=Address())))
    with pytest.raises(KeyReusedError):
        await done(update(Patch(id="a", address=Address(city="Ulm"))))
    assert service.stored() == [1]


async def test_call_that_failed_for_such_a_path_in_an_earlier_release_stays_done(service):
    @service.once(key="patch.id", same=("patch.address.city",))
    async def update(patch):
        return "failed"

    await done(update(Patch(id="a", address=Address(city="Ulm"))))
    service.records.update_one({}, {"$set": {"arguments": incomparable().digest}})
    assert (await done(update(Patch(id="a"))), service.runs) == ("failed", 1)
    with pytest.raises(KeyReusedError):
        await done(update(Patch(id="a", address=Address(city="Ulm"))))


@pytest.mark.parametrize("passed", [(), (UNSET,)], ids=["omitted", "passed"])
async def test_so_does_one_whose_argument_itself_was_the_sentinel(service, passed):
    @service.once(same=("address.city",))
    async def update(key, address=UNSET):
        return "failed"

    await done(update("k", Address(city="Ulm")))
    service.records.update_one({}, {"$set": {"arguments": incomparable().digest}})
    assert (await done(update("k", *passed)), service.runs) == ("failed", 1)


async def test_path_that_ends_at_a_sentinel_does_not_repeat_an_incomparable_call(service):
    @service.once(key="patch.id", same=("patch.address.city",))
    async def update(patch):
        return "failed"

    await done(update(Patch(id="a", address=Address(city="Ulm"))))
    service.records.update_one({}, {"$set": {"arguments": incomparable().digest}})
    with pytest.raises(KeyReusedError):
        await done(update(Patch(id="a", address=Address())))


def test_template_with_a_service_is_refused_under_its_own_name():
    with pytest.raises(ConfigurationError, match="the argument 'item' is a Template"):
        USES["argument"](greeting(SimpleNamespace()))


def offsets_of_reuses(letters):
    assert {type(letter.exception) for letter in letters} == {KeyReusedError}
    return [letter.message.offset() for letter in letters]


@each_mode
async def test_topic_compares_an_omitted_field(ledger):
    ledger.define(takes=Patch, same=("payment.email", "payment.address.city"))
    changes = [{}, {"sent_at": 1}, {"email": None}, {"address": {"city": "Ulm"}}]
    letters = await ledger.feed(*({"id": "a", **each} for each in changes))
    assert (offsets_of_reuses(letters), ledger.rows) == ([2, 3], ["a"])


@pytest.mark.parametrize(
    ("same", "first", "other"),
    [
        ("payment.first", {"first": {"count": 1}}, {"first": {"count": 2}}),
        ("payment.lines", {"lines": [{"count": 1}, {}]}, {"lines": [{}, {"count": 1}]}),
        ("payment.tags", {"tags": ["a"]}, {"tags": ["a", "a"]}),
        ("payment.stock", {"stock": {"a": {"count": 1}}}, {"stock": {"a": {"count": 2}}}),
        ("payment", {}, {"revision": 0}),
    ],
    ids=["submessage", "list of messages", "list of texts", "map", "whole message"],
)
async def test_topic_compares_protobuf_across_a_change_of_its_schema(ledger, same, first, other):
    ledger.define(takes=shop.Order, same=(same,))
    payload = shop.Order(id=7, **first).SerializeToString()
    assert await ledger.feed(make_message(payload)) == []
    ledger.define(takes=later_shop.Order, same=(same,))
    # With its ID twice, the duplicate is the same message but not an identical copy.
    duplicate = payload + shop.Order(id=7).SerializeToString()
    reuse = later_shop.Order(id=7, **other).SerializeToString()
    letters = await ledger.feed(make_message(duplicate), make_message(reuse))
    assert (offsets_of_reuses(letters), ledger.rows) == ([2], [7])
