"""Paths in the `same=` of `@app.once` compare a part of an argument."""

import threading
from collections import UserDict
from dataclasses import dataclass
from decimal import Decimal

import pytest
from pydantic import BaseModel

from saferetry import App, header
from saferetry.errors import ConfigurationError, KeyReusedError, TransactionUsageError
from saferetry.testing import make_message
from tests.support.driving import done


class Card(BaseModel):
    number: str


class Voucher(BaseModel):
    number: str


@dataclass
class Payment:
    id: str = "p1"
    cents: object = 500
    source: object = None
    sent_at: int = 0


def paying(service, *same, **options):
    @service.once(key="payment.id", same=same, **options)
    async def pay(payment, channel="web"):
        await service.insert(service.runs)
        return channel

    return pay


async def test_only_the_listed_parts_must_be_equal(service):
    pay = paying(service, "payment.cents", "channel")
    assert await done(pay(Payment(sent_at=1))) == "web"
    assert await done(pay(Payment(cents=Decimal("500.00"), sent_at=2), "web")) == "web"
    assert await done(pay({"id": "p1", "cents": 500})) == "web"
    for arguments in ([Payment(cents=501)], [Payment(), "shop"]):
        with pytest.raises(KeyReusedError):
            await done(pay(*arguments))
    assert service.runs == 1


@pytest.mark.parametrize(
    ("first", "second"),
    [(Card(number="7"), Voucher(number="7")), ({1, 2}, {1, 3}), (None, Card(number="7"))],
    ids=["class", "set", "none"],
)
async def test_a_part_is_compared_like_an_argument(service, first, second):
    pay = paying(service, "payment.source")
    for _ in range(2):
        await done(pay(Payment(source=first)))
    with pytest.raises(KeyReusedError):
        await done(pay(Payment(source=second)))
    assert service.runs == 1


async def test_path_through_none_gives_none(service):
    pay = paying(service, "payment.source.number")
    for _ in range(2):
        await done(pay(Payment()))
    with pytest.raises(KeyReusedError):
        await done(pay(Payment(source=Card(number="7"))))


async def test_argument_without_the_path_is_refused_before_the_handler_runs(service):
    pay = paying(service, "payment.cents")
    with pytest.raises(
        ConfigurationError, match=r"same names 'payment.cents', but the dict has no"
    ):
        await done(pay({"id": "p1"}))
    assert service.runs == 0


async def test_repeat_with_the_object_that_the_handler_has_changed_is_recognised(service):
    @service.once(key="payment.id", same=("payment.cents", "payment.source"))
    async def pay(payment):
        payment.cents -= 50
        payment.source.number = "masked"
        await service.insert(payment.cents)

    payment = Payment(source=Card(number="7"))
    service.proxy.arm(command="commitTransaction")
    for each in (payment, payment, Payment(source=Card(number="7"))):
        await done(pay(each))
    assert service.stored() == [450]


def discounting(service, error):
    """Return a handler that changes a compared value, and raises in its first run."""

    @service.once(key="payment.id", same=("payment.cents",), retry_on=TimeoutError)
    async def pay(payment):
        payment.cents -= 50
        await service.insert(payment.cents)
        if service.runs == 1:
            raise error

    return pay


async def test_failed_call_resets_the_model_that_a_path_leads_into(service):
    pay, payment = discounting(service, ValueError("declined")), Payment()
    with pytest.raises(ValueError, match="declined"):
        await done(pay(payment))
    await done(pay(payment))
    assert service.stored() == [450]


async def test_rerun_is_refused_if_a_compared_part_cannot_be_reset(service):
    pay = discounting(service, TimeoutError)
    with pytest.raises(TransactionUsageError, match="cannot be copied"):
        await done(pay(Payment(source=threading.Lock())))
    assert service.stored() == []


async def test_service_that_a_path_leads_into_may_change_elsewhere(service):
    @service.once(key="payment.id", same=("payment.cents",), retry_on=TimeoutError)
    async def pay(payment):
        payment.sent_at += 1
        await service.insert(payment.cents)
        if service.runs == 1:
            raise TimeoutError

    payment = Payment(source=threading.Lock())
    await done(pay(payment))
    assert (service.stored(), payment.sent_at) == ([500], 2)


async def test_error_in_reading_an_uncompared_part_does_not_fail_the_call(service):
    class Cache(UserDict):
        def __iter__(self):
            return iter(["evicted by another thread"])

    await done(paying(service, "payment.cents")(Payment(source=Cache())))
    assert service.runs == 1


async def test_object_that_a_path_leads_into_is_not_printed(service):
    printed = []

    class Row:
        id, cents = "p1", 500

        def __repr__(self):  # that of an ORM's object may run a query
            printed.append(self.id)
            return "Row"

    await done(paying(service, "payment.cents")(Row()))
    assert (service.runs, printed) == (1, [])


async def test_resent_message_is_compared_together_with_the_paths(service):
    @service.once(key=header("id"), same=("message", "payment.cents"))
    async def pay(message, payment):
        await service.insert(message.offset(), cents=payment.cents)

    def resent(timestamp):
        return make_message("x", headers={"id": "p1"}, timestamp=timestamp)

    await done(pay(resent(1), Payment()))
    await done(pay(resent(2), Payment(sent_at=2)))
    with pytest.raises(KeyReusedError):
        await done(pay(resent(3), Payment(cents=501)))
    assert service.stored("cents") == [500]


async def test_path_into_a_polled_batch_is_refused(service):
    @service.once(key=None, same=("messages.value",))
    async def apply(messages):
        await service.insert(len(messages))

    with pytest.raises(ConfigurationError, match="compared whole: name 'messages' instead"):
        await done(apply([make_message("a")]))
    assert service.runs == 0


async def test_path_into_a_methods_object_is_refused(service):
    class Till:
        tenant = "a"

        @service.app.once(key="key", same=("self.tenant",))
        @service.api.function
        async def pay(self, key):
            await service.insert(key)

    with pytest.raises(ConfigurationError, match="Put what identifies it into the key"):
        await done(Till().pay("p1"))


async def test_header_key_needs_a_message(service):
    @service.once(key=header("id"))
    async def pay(payment):
        await service.insert(payment.id)

    with pytest.raises(ConfigurationError, match=r"needs a Kafka message .* not a Payment"):
        await done(pay(Payment()))


@pytest.mark.parametrize(
    ("same", "problem"),
    [
        (("paymnt.cents",), "same names 'paymnt', which is not a parameter"),
        (("payment.",), "same takes names or paths"),
        ((7,), "same takes names or paths"),
    ],
)
def test_malformed_path_is_refused(same, problem):
    with pytest.raises(ConfigurationError, match=problem):
        App("billing").once(key="payment.id", same=same)(lambda payment: payment)
