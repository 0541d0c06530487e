"""When and where idempotency records are stored, and when they expire."""

from datetime import UTC, datetime, timedelta

import pytest
from bson.codec_options import TypeRegistry
from pymongo.errors import OperationFailure

from saferetry import App, outside_transaction
from saferetry.errors import KeyReusedError
from tests.support import random_name
from tests.support.decoders import decoder
from tests.support.driving import done
from tests.support.handlers import counting_handler


async def test_call_that_only_sees_a_concurrent_calls_writes_gets_its_result(service):
    late_records = []

    @service.once()
    async def handle(key: str) -> str | None:
        if late_records:  # the other call commits after this one's lookup
            with outside_transaction():
                service.records.insert_one(late_records.pop())
        if await done(service.db.c.find_one(key)):
            return None
        await service.insert(key)
        return "created"

    await done(handle("k"))
    late_records.append(service.records.find_one_and_delete({}))
    assert await done(handle("k")) == "created"
    assert service.runs == 2


async def test_read_only_call_is_committed_but_stores_no_record(service):
    @service.once()
    async def handle(key: str) -> None:
        await done(service.db.c.find_one({"wanted": key}))

    await done(handle("k"))
    assert service.log.sends("insert", "abortTransaction") == 0
    assert service.log.sends("commitTransaction") == 1


async def test_write_that_matches_nothing_does_not_consume_the_key(service):
    @service.once("order")
    async def ship(order: int) -> None:
        change = {"$set": {"is_shipped": True}}
        if (
            await done(
                service.db.orders.find_one_and_update({"_id": order, "is_paid": True}, change)
            )
            is not None
        ):
            await service.insert(order)

    service.plain_db.orders.insert_one({"_id": 7})
    await done(ship(7))
    service.plain_db.orders.update_one({"_id": 7}, {"$set": {"is_paid": True}})
    await done(ship(7))
    await done(ship(7))
    assert (service.stored(), service.runs) == ([7], 2)


async def test_records_are_stored_in_the_current_clients_database(service):
    @service.once()
    async def handle(key: str) -> None:
        await done(service.db.c.insert_one({}))

    await done(handle("k"))
    other = service.plain_db = service.plain_db.client[random_name("test")]
    service.connect()
    await done(handle("k"))
    assert (len(service.stored()), len(service.stored(collection="saferetry_records"))) == (1, 1)
    other.client.drop_database(other.name)


async def test_record_is_found_despite_the_clients_type_registry(service):
    service.client_options["type_registry"] = TypeRegistry([decoder(str, str.upper)])
    service.connect()

    @service.once()
    async def handle(key: str) -> str:
        await service.insert(key)
        return "done"

    assert await done(handle("k")) == await done(handle("k")) == "DONE"
    assert service.runs == 1


async def test_record_is_read_as_the_majority_has_it_whatever_the_client_prefers(service):
    service.connect(readConcernLevel="local")
    handle = counting_handler(service)
    await done(handle("k"))
    service.log.clear()
    await done(handle("k"))
    (lookup,) = service.log.commands("find")
    assert (lookup["find"], lookup["readConcern"]["level"]) == ("saferetry_records", "majority")


async def test_record_expires_by_the_servers_clock(service):
    now = datetime.fromtimestamp(service.plain_db.command("ping")["operationTime"].time, UTC)
    await done(counting_handler(service)("k"))
    (expires,) = service.stored("expires", "saferetry_records")
    assert timedelta(days=14) <= expires.replace(tzinfo=UTC) - now < timedelta(days=14, minutes=1)
    # The server time that a session receives has a resolution of one second.
    assert expires.microsecond == 0
    assert (
        service.plain_db.saferetry_records.index_information()["expires_1"]["expireAfterSeconds"]
        == 0
    )


@pytest.fixture
def records(admin):
    """The collection of another app's records, in a database of its own."""
    database = admin[random_name("records")]
    yield database.saferetry_records
    admin.drop_database(database)


def nested_only(service, records):
    """Return a handler that calls one of the app with these records."""
    inner_app = App(random_name("app"), client=service.client, database=records.database.name)

    async def pay(key: str) -> None:
        await service.insert(key)

    nested = inner_app.once(key="key")(service.api.function(pay))

    @service.once()
    async def order(key: str) -> None:
        await done(nested(key))

    return order


async def test_app_whose_handlers_are_only_called_nested_gets_its_ttl_index(service, records):
    order = nested_only(service, records)
    await done(order("a"))
    assert records.index_information()["expires_1"]["expireAfterSeconds"] == 0
    service.log.clear()
    await done(order("b"))
    assert "listIndexes" not in service.log.names()
    assert (service.stored(), records.count_documents({}), service.runs) == (["a", "b"], 2, 2)


async def test_refused_index_of_a_nested_app_is_reported_once_and_fails_no_call(
    service, records, caplog
):
    records.create_index("other", name="expires_1")  # takes the name of the TTL index
    order = nested_only(service, records)
    await done(order("a"))
    await done(order("b"))
    assert service.stored() == ["a", "b"]
    assert caplog.text.count("TTL index") == 1


async def test_call_that_only_sees_other_work_under_its_key_is_refused(service):
    late_records = []

    @service.once()
    async def handle(key: str, amount: int) -> None:
        if late_records:  # the other call commits after this one's lookup
            with outside_transaction():
                service.records.insert_one(late_records.pop())
        if not await done(service.db.c.find_one(key)):
            await service.insert(key, amount=amount)

    await done(handle("k", 5))
    late_records.append(service.records.find_one_and_delete({}))
    with pytest.raises(KeyReusedError):
        await done(handle("k", 6))
    assert (service.stored("amount"), service.runs) == ([5], 2)


async def test_call_fails_if_the_record_that_it_collides_with_never_appears(service, driven_clock):
    @service.once()
    async def handle(key: str) -> None:
        await service.insert(key)
        if service.runs > 2:
            driven_clock.advance(3_600)

    await done(handle("first"))
    service.records.create_index("_id.handler", unique=True)  # any other record is a duplicate
    with pytest.raises(OperationFailure, match="did not become durable") as caught:
        await done(handle("k"))
    assert "the call can be repeated" in caught.value.__notes__[0]
    assert service.stored() == ["first"]
