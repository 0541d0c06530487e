"""The pauses between the sends of one operation. The driver's own retry has none."""

import pytest
from pymongo.errors import AutoReconnect

from saferetry._base import backoff
from tests.support.driving import done

INCREMENT = {"$inc": {"n": 1}}


async def test_pause_before_each_resend_doubles_up_to_its_maximum(store, driven_clock, monkeypatch):
    monkeypatch.setattr(backoff, "OPERATION", backoff.Backoff(multiplier=0.1, max=0.5, jitter=0))
    store.lose_replies("update", times=5)
    await done(store.orders().update_one({"_id": 0}, INCREMENT))
    assert driven_clock.waits == pytest.approx([0.1, 0.2, 0.4, 0.5])
    assert (store.log.sends("update"), store.values()) == (6, [1, 0, 0])


async def test_update_many_gets_neither_a_pause_nor_a_resend(store, driven_clock):
    store.lose_replies("update", times=1)
    with pytest.raises(AutoReconnect):
        await done(store.orders().update_many({}, INCREMENT))
    assert driven_clock.waits == []
    assert (store.log.sends("update"), store.values()) == (1, [1, 1, 1])
