"""A number or a model beside a batch that `on_failure` would divide."""

from dataclasses import dataclass
from decimal import Decimal

import pytest

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, make_message
from tests.support import random_name
from tests.support.driving import done


@dataclass
class Summary:
    cents: int


def poll(*offsets):
    return [make_message(10, offset=offset, timestamp=1) for offset in offsets]


@pytest.mark.parametrize("total", [30, 30.5, Decimal(30), Summary(30)], ids=repr)
async def test_a_total_is_refused_before_any_message_is_bad(service, total):
    async def keep(failure):
        pass

    @service.once(None, on_failure=service.api.function(keep))
    async def credit(messages, total, note=""):
        await service.insert("credited")

    with pytest.raises(ConfigurationError, match=r"'total'.*same=\('messages', 'total', 'note'\)"):
        await done(credit(poll(0, 1, 2), total))
    assert service.runs == 0


async def test_listing_a_constant_keeps_completed_work_and_divides_the_batch(service, monkeypatch):
    async def keep(failure):
        await service.insert("failed")

    async def charge(messages, fee, note=""):
        for message in messages:
            await service.insert(message.offset(), share=fee / (3 - message.offset()))

    before = service.once(None)(charge)
    await done(before(poll(0, 1), 6))
    await done(before(poll(1, 2), 6))
    monkeypatch.setattr("saferetry._handlers.identity.names._owners", {})  # as after a deployment
    same = ("messages", "fee", "note")
    after = service.once(None, same=same, on_failure=service.api.function(keep))(charge)

    await done(after(poll(1, 2, 3, 4), 6))

    assert service.stored() == ["failed", 0, 1, 2, 4]


def test_text_a_flag_and_a_default_need_not_be_listed():
    client = MockClient()

    @App(random_name("app"), client).once(on_failure=print)
    def charge(messages, currency, is_live, fee=5):
        client.shop.fees.insert_many([{"fee": fee} for _ in messages])

    charge(poll(0, 1), "EUR", is_live=True, fee=5)
    with pytest.raises(ConfigurationError, match="'fee'"):
        charge(poll(2, 3), "EUR", is_live=True, fee=10)

    assert client.shop.fees.count_documents({}) == 2
