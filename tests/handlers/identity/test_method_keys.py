"""Key functions that take a method's object."""

from dataclasses import dataclass

import celery
import pytest

from saferetry.errors import ConfigurationError, KeyReusedError
from tests.support.driving import done
from tests.support.service import sync_only

FORMER_KEY = "<class 'inspect._empty'>/may"


@pytest.fixture
def customer(service):
    @dataclass
    class Customer:
        name: str

        def __str__(self):
            return self.name

        @service.once(lambda self, month: f"{self}/{month}")
        async def bill(self, month, amount=5):
            await done(service.db.c.insert_one({"name": self.name}))
            return self.name

    return Customer


def keep_only_as_stored_by_0_2(service, key):
    records = service.records
    record = records.find_one_and_delete({})
    del record["arguments_v2"]
    records.insert_one({**record, "_id": {**record["_id"], "key": key}})


async def test_each_object_has_its_own_key(service, customer):
    names = ["ann", "bob", "ann", "bob"]
    assert await service.call_concurrently(lambda name: customer(name).bill("may"), *names) == names
    assert await done(customer.bill(customer("bob"), "may")) == "bob"
    assert service.stored("name") == ["ann", "bob"]


async def test_a_call_stores_one_record_and_no_copy(service, customer):
    await done(customer("ann").bill("may"))
    before = len(service.log.names())
    await done(customer("bob").bill("may"))
    assert len(service.log.names()) - before == 6
    assert service.records.distinct("_id.key") == ["ann/may", "bob/may"]


async def test_call_that_0_2_completed_for_an_unknown_object_is_refused(service, customer):
    await done(customer("ann").bill("may"))
    keep_only_as_stored_by_0_2(service, FORMER_KEY)
    for name in ("ann", "bob"):
        with pytest.raises(KeyReusedError, match="unknown object"):
            await done(customer(name).bill("may"))
    assert await done(customer("eve").bill("may", amount=6)) == "eve"

    records = service.records
    record = records.find_one_and_delete({"_id.key": FORMER_KEY})
    record["_id"]["key"] = "ann/may"
    records.insert_one(record)
    for name in ("ann", "bob"):
        assert await done(customer(name).bill("may")) == name
    assert service.stored("name") == ["ann", "bob", "eve"]


async def test_call_of_a_class_method_that_0_2_completed_is_skipped(service):
    class Report:
        @classmethod
        @service.once(lambda cls, month: f"{cls.__name__}/{month}")
        async def send(cls, month):
            return service.runs

    await done(Report.send("may"))
    keep_only_as_stored_by_0_2(service, "_empty/may")
    assert await done(Report.send("may")) == 1


@sync_only
async def test_bound_celery_task_can_use_its_request_id(service):
    with celery.Celery(set_as_current=False) as queue:

        @queue.task(bind=True, shared=False)
        @service.app.once(key=lambda self: self.request.id)
        def ship(self):
            service.db.c.insert_one({"task": self.request.id})

        for task_id in ("a", "b", "a"):
            ship.apply(task_id=task_id, throw=True)
    assert service.stored("task") == ["a", "b"]


async def test_key_with_an_address_is_refused_unless_that_is_data(service):
    class Customer:
        @service.once(lambda self: f"{self}/may")
        async def bill(self):
            return True

    @service.once(lambda value: f"{value}/may", same=())
    async def log(value):
        return True

    with pytest.raises(ConfigurationError, match="memory address"):
        await done(Customer().bill())
    with pytest.raises(ConfigurationError, match="memory address"):
        await done(log(Customer()))
    assert await done(log("<Order object at 0x10>"))


async def test_object_cannot_be_listed_in_same(service):
    class Customer:
        @service.once(same=("self",))
        async def bill(self, key):
            return True

    with pytest.raises(ConfigurationError, match="cannot be compared"):
        await done(Customer().bill("k"))


@pytest.mark.parametrize("amount", [5, 6])
async def test_copy_for_0_2_does_not_take_another_objects_key(service, amount):
    class Shop:
        @service.once(lambda self: getattr(self, "tenant", "default"))
        async def bill(self, amount):
            return service.runs

    north = Shop()
    north.tenant = "north"
    await done(north.bill(5))
    record = service.records.find_one()
    copy_id = {**record["_id"], "key": "default"}
    service.records.insert_one({**record, "_id": copy_id, "is_copy": True})  # as 0.15 did
    for _ in range(2):
        assert await done(north.bill(5)) == 1
        assert await done(Shop().bill(amount)) == 2


async def test_key_with_the_address_of_an_objects_attribute_is_refused(service):
    class Invoice:
        customer = object()

        @service.once(lambda self: f"{self.customer}/may")
        async def send(self):
            return True

    with pytest.raises(ConfigurationError, match="memory address"):
        await done(Invoice().send())
    assert service.runs == 0
