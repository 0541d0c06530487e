"""A rerun finds the input that a message's envelope or a read-only view holds."""

import io
from dataclasses import dataclass
from types import MappingProxyType

import pytest

from saferetry.errors import TransactionUsageError
from saferetry.testing import make_message
from tests.handlers.reset.arguments import Plain, run_thrice
from tests.support.driving import done


@dataclass
class Delivery:
    raw_message: object
    content: object


# Each has a function that puts a value into a holder, and one that takes it out.
HOLDERS = {
    "envelope": (
        lambda value: Plain(raw_message=make_message(), content=value),
        lambda holder: holder.content,
    ),
    "dict in an envelope": (
        lambda value: Delivery(make_message(), {"content": value}),
        lambda holder: holder.content["content"],
    ),
    "batch of envelopes": (
        lambda value: [Delivery(make_message(), None), Delivery(make_message(), value)],
        lambda holder: holder[1].content,
    ),
    "view": (lambda value: MappingProxyType({"content": value}), lambda holder: holder["content"]),
}


@pytest.mark.parametrize("holder", HOLDERS)
def test_each_attempt_reads_the_whole_file(holder):
    put, take = HOLDERS[holder]
    assert run_thrice(lambda given: take(given).read(), put(io.BytesIO(b"rows"))) == [b"rows"] * 3


async def test_a_rerun_stores_the_whole_attachment_of_a_message(service):
    @service.once(key=None, retry_on=TimeoutError)
    async def save(delivery):
        await service.insert("k", content=delivery.content.read())
        if service.runs == 1:
            raise TimeoutError

    await done(save(Delivery(make_message(), io.BytesIO(b"rows"))))
    assert (service.stored("content"), service.runs) == ([b"rows"], 2)


def test_a_used_iterator_in_an_envelope_refuses_the_rerun():
    with pytest.raises(TransactionUsageError, match="cannot be rewound"):
        run_thrice(lambda given: list(given.content), Delivery(make_message(), iter([1, 2])))


def test_an_iterator_that_no_attempt_uses_stays_where_it_is():
    messages = iter([make_message(offset=1), make_message(offset=2)])
    delivery = Delivery(next(messages), messages)
    assert run_thrice(lambda given: given.raw_message.offset(), delivery) == [1] * 3
    assert next(messages).offset() == 2
