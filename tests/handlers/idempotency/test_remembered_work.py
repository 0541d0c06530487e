"""A rerun that touches no data does not hide the outage that has used up the call's budget."""

from contextlib import contextmanager
from contextvars import Context

import pytest
from pymongo.errors import OperationFailure

from saferetry.testing import feed_async
from tests.support import fail_command
from tests.support.driving import done

LOCK_TIMEOUT = 24

pytestmark = pytest.mark.usefixtures("driven_clock")


@pytest.fixture
def outage(service):
    """Return a context in which a command keeps failing. It yields a function that ends that."""
    service.plain_db.create_collection("c")
    service.connect(handler_retry_ms=2_000)

    @contextmanager
    def begin(command="insert"):
        with fail_command(
            service.plain_db.client,
            app_name=service.app.name,
            commands=[command],
            errorCode=LOCK_TIMEOUT,
            errorLabels=["TransientTransactionError"],
        ) as disable:
            yield lambda: Context().run(disable)  # outside the handler that calls it

    return begin


def return_nothing():
    return None


def return_a_status():
    return "duplicate"


def raise_an_error():
    raise ValueError("duplicate")


@pytest.mark.parametrize("command", ["insert", "commitTransaction"])
@pytest.mark.parametrize("decline", [return_nothing, return_a_status, raise_an_error])
async def test_a_set_of_seen_ids_does_not_hide_an_outage(service, outage, command, decline):
    seen = set()
    failures = []

    async def on_failure(failure):
        failures.append(failure)

    @service.once(on_failure=service.api.function(on_failure))
    async def store(key):
        if key in seen:
            end_outage()
            return decline()
        seen.add(key)
        return await service.insert(key)

    with outage(command) as end_outage, pytest.raises(OperationFailure) as raised:
        await done(store("order-1"))
    assert raised.value.code == LOCK_TIMEOUT
    assert (service.runs, service.stored(), failures) == (2, [], [])

    seen.clear()  # as after a restart
    await done(store("order-1"))
    assert service.stored() == ["order-1"]


async def test_a_second_attempt_that_writes_commits(service, outage):
    @service.once()
    async def store(key):
        if service.runs > 1:
            end_outage()
        await service.insert(key)

    with outage() as end_outage:
        await done(store("order-1"))
    assert (service.runs, service.stored()) == (2, ["order-1"])


async def test_a_handler_that_never_touches_data_has_its_result_stored(service, outage):
    @service.once()
    async def quote(key):
        if service.runs > 1:
            end_outage()
        return 1999

    with outage() as end_outage:  # of the record's insert
        assert await done(quote("order-1")) == 1999
    assert (service.runs, service.records.count_documents({})) == (2, 1)


async def test_on_failure_need_not_touch_data_after_a_second_attempt_that_has(service, outage):
    async def reject(_failure):
        return "rejected"

    @service.once(on_failure=service.api.function(reject))
    async def store(key):
        if service.runs > 1:
            end_outage()
        await service.insert(key)
        raise ValueError("out of stock")

    with outage() as end_outage:
        assert await done(store("order-1")) == "rejected"


async def test_a_rerun_after_a_conflict_may_find_the_cache_that_its_rival_has_filled(service):
    service.plain_db.create_collection("c")
    known = set()

    @service.once()
    async def register(key, customer):
        if customer in known or await done(service.db.c.find_one({"_id": customer})):
            return
        Context().run(service.plain_db.c.insert_one, {"_id": customer, "by": "rival"})
        known.add(customer)
        await service.insert(customer, by=key)

    await done(register("request-1", "ada"))
    assert (service.runs, service.stored("by")) == (2, ["rival"])


@pytest.mark.parametrize("options", [{}, {"max_batch_size": 10}])
async def test_a_worker_goes_on_with_a_message_that_has_expired_in_an_outage(
    service, outage, options
):
    runs = []

    async def store(message):
        runs.append(message.value())
        if runs.count(b"expiring") > 1 and message.value() == b"expiring":
            end_outage()
            return
        await service.insert(message.value())

    service.app.topic("orders", **options)(service.api.function(store))
    with outage() as end_outage:
        assert await feed_async(service.app, "orders", b"expiring", b"fresh") == []
    assert service.stored() == [b"fresh"]
