"""A rerun does not get an argument that an earlier attempt has changed for good."""

import threading
from collections import defaultdict

import pytest

from saferetry.errors import TransactionUsageError
from tests.support.driving import done
from tests.support.handlers import HandlerError


class Totals(defaultdict):
    def __init__(self):
        super().__init__(int, cents=0)
        self.lock = threading.Lock()


def adding(service, **options):
    @service.once(retry_on=HandlerError, **options)
    async def add(key, totals, cents):
        totals["cents"] += cents
        await service.insert(key, cents=totals["cents"])
        if service.runs == 1:
            raise HandlerError

    return add


@pytest.mark.parametrize("is_nested", [False, True])
async def test_a_change_is_not_applied_twice(service, is_nested):
    async def reject(failure):
        return "rejected"

    add = adding(service, on_failure=service.api.function(reject))

    @service.app.once(key="key")
    @service.api.function
    async def order(key):
        await done(add(key, Totals(), 5))

    with pytest.raises(TransactionUsageError, match="cannot be reset"):
        await done(order("k") if is_nested else add("k", Totals(), 5))
    assert service.stored() == []
    assert service.records.count_documents({}) == 0


async def test_an_unchanged_argument_serves_the_rerun(service):
    await done(adding(service)("k", Totals(), 0))
    assert (service.runs, service.stored("cents")) == (2, [0])


async def test_a_service_that_same_leaves_out_may_change(service):
    await done(adding(service, same=("cents",))("k", Totals(), 5))
    assert (service.runs, service.stored()) == (2, ["k"])
