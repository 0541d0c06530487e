"""A `frozendict` in a filter or an update is resent and guarded like a `dict`."""

import pytest
from pymongo.errors import AutoReconnect

from saferetry.errors import RetryRefusedError
from tests.client.retry.loops import INCREMENT
from tests.support.driving import done
from tests.support.frozen import frozendict

pytestmark = pytest.mark.python_3_15

FROZEN_INCREMENT = frozendict({"$inc": frozendict(n=1)})


@pytest.mark.parametrize("_id", [frozendict(shop=1, order=7), frozendict({"$eq": 7})], ids=str)
async def test_an_update_by_id_is_resent(store, _id):
    store.lose_replies("update")
    await done(store.orders().update_many(frozendict(_id=_id), FROZEN_INCREMENT, upsert=True))
    assert sum(store.values()) == 1


async def test_the_repeat_of_an_update_of_several_documents_is_refused(store):
    orders = store.orders()
    store.lose_replies("update", times=1)
    with pytest.raises(AutoReconnect):
        await done(orders.update_many(frozendict(_id=frozendict({"$gte": 0})), FROZEN_INCREMENT))
    with pytest.raises(RetryRefusedError):
        await done(orders.update_many({"_id": {"$gte": 0}}, INCREMENT))
    assert store.values() == [1, 1, 1]
