"""A handler neither reads nor fills Beanie's query cache, which no rollback clears."""

from datetime import timedelta

import beanie
import pytest

from saferetry.testing import make_message
from tests.support.driving import api
from tests.support.service import async_only, service

__all__ = ["api", "service"]

pytestmark = async_only


class Wallet(beanie.Document):
    id: str
    deposits: int = 0

    class Settings:
        name = "c"
        use_cache = True
        cache_expiration_time = timedelta(days=1)


@pytest.fixture(autouse=True)
async def initialized(service):
    await beanie.init_beanie(database=service.db, document_models=[Wallet])


async def test_rerun_of_a_batch_does_not_find_a_rolled_back_document(service):
    async def skip(failure): ...

    @service.app.once(on_failure=skip)
    async def deposit(messages):
        for message in messages:
            user = str(int(message.value()))
            wallet = await Wallet.get(user) or await Wallet(id=user).insert()
            await wallet.inc({Wallet.deposits: 1})

    values = [str(number % 3) for number in range(12)]
    values.insert(6, "invalid")
    await deposit([make_message(value, offset=offset) for offset, value in enumerate(values)])
    assert service.stored("deposits") == [4, 4, 4]


async def test_cache_still_serves_code_outside_handlers_only(service):
    @service.once()
    async def count(key):
        return (await Wallet.get("a")).deposits

    await Wallet(id="a").insert()
    await Wallet.get("a")
    service.plain_db.c.update_one({}, {"$set": {"deposits": 5}})
    assert await count("k") == 5
    assert (await Wallet.get("a")).deposits == 0
