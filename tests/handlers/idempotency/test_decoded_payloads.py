"""A rerun gets a message as it first was, whatever a consumer's own deserializer has made of it."""

from contextvars import Context

import pytest
from google.protobuf.struct_pb2 import Struct
from google.type.money_pb2 import Money

from saferetry.errors import KeyReusedError
from tests.handlers.reset.arguments import MESSAGES, Envelope, confluent_message, part_of
from tests.support.driving import done


class Payment:
    def __init__(self, units):
        self.units = units


# Each makes a payload of 1,000 units, and finds the object that has them.
PAYLOADS = {
    "plain class": (lambda: Payment(1000), lambda payload: payload),
    "Protobuf": (lambda: Money(units=1000), lambda payload: payload),
    "in a tuple": (lambda: (Payment(1000),), lambda payload: payload[0]),
    "in a dataclass": (lambda: Envelope(Money(units=1000)), lambda payload: payload.content),
    "deep in a dataclass": (
        lambda: Envelope({"lines": [(Payment(1000),)]}),
        lambda payload: payload.content["lines"][0][0],
    ),
}


@pytest.mark.parametrize("library", MESSAGES)
@pytest.mark.parametrize(("field", "is_batch"), [("value", False), ("value", True), ("key", False)])
async def test_a_rerun_does_not_see_what_an_attempt_did_to_a_payload(
    service, library, field, is_batch
):
    for name, (make, find) in PAYLOADS.items():
        attempts = []

        @service.once(None, name=name, retry_on=TimeoutError)
        async def charge(given, name=name, find=find, attempts=attempts):
            payment = find(part_of(given[0] if is_batch else given, field))
            payment.units -= 30
            attempts.append(payment.units)
            await service.insert(name, units=payment.units)
            if len(attempts) < 3:
                raise TimeoutError

        message = MESSAGES[library](**{"key": None, "value": None, field: make()})
        await done(charge([message] if is_batch else message))
        assert attempts == [970] * 3, name
    assert service.stored("units") == [970] * len(PAYLOADS)


@pytest.mark.parametrize("library", MESSAGES)
async def test_arguments_that_share_an_object_with_the_payload_do_so_in_a_rerun(service, library):
    seen = []

    @service.once(None, same=(), retry_on=TimeoutError)
    async def charge(lines, message, payment):
        payment.units += 5
        lines.append("fee")
        payload = part_of(message, "value")
        seen.append((payload.units, list(payload.lines)))
        if len(seen) < 3:
            raise TimeoutError

    payment = Payment(100)
    payment.lines = ["book"]
    await done(charge(payment.lines, MESSAGES[library](None, payment), payment))
    assert seen == [(105, ["book", "fee"])] * 3


@pytest.mark.usefixtures("replay_disabled")
async def test_a_write_conflict_does_not_charge_the_fee_twice(service):
    service.plain_db.c.insert_one({"_id": "account", "units": 0})

    @service.once(None)
    async def credit(message):
        message.value().units -= 30
        await done(service.db.c.find_one("account"))
        if service.runs == 1:
            interfere()
        update = {"$inc": {"units": message.value().units}}
        await done(service.db.c.update_one({"_id": "account"}, update))

    def interfere():
        Context().run(service.plain_db.c.update_one, {"_id": "account"}, {"$set": {"seen": True}})

    await done(credit(confluent_message(None, Payment(1000))))
    assert (service.runs, service.stored("units")) == (2, [970])


def struct(*lines):
    value = Struct()
    value.update({"customer": {"name": "ada"}, "lines": list(lines)})
    return value


@pytest.mark.parametrize(
    "wrap",
    [lambda value: value, Envelope, lambda value: confluent_message(None, value)],
    ids=["argument", "field", "payload"],
)
async def test_a_struct_is_compared_and_restored_like_any_mapping(service, wrap):
    @service.once(retry_on=TimeoutError)
    async def place(key, given):
        order = given.value() if hasattr(given, "offset") else getattr(given, "content", given)
        order["lines"].append("fee")
        await service.insert(key, lines=list(order["lines"]))
        if service.runs == 1:
            raise TimeoutError

    for _ in range(2):
        await done(place("k", wrap(struct("book"))))
    assert (service.runs, service.stored("lines")) == (2, [["book", "fee"]])
    with pytest.raises(KeyReusedError):
        await done(place("k", wrap(struct("pen"))))
