"""An encoder can use up its value, so every send of a handler's write has the first one's bytes."""

import pytest
from bson.codec_options import CodecOptions, TypeRegistry
from bson.errors import InvalidDocument
from pymongo import UpdateOne
from pymongo.errors import DuplicateKeyError

from saferetry.testing import feed_async
from tests.support import fail_command
from tests.support.driving import done

LISTS = CodecOptions(type_registry=TypeRegistry(fallback_encoder=list))
WRITES = {
    "insert_one": lambda c, value: c.insert_one({"v": value}),
    "update_one": lambda c, value: c.update_one({"n": 1}, {"$set": {"v": value}}, upsert=True),
    "update_many": lambda c, value: c.update_many({"n": 1}, {"$set": {"v": value}}, upsert=True),
    "find_one_and_replace": lambda c, value: c.find_one_and_replace({}, {"v": value}, upsert=True),
    "insert_many": lambda c, value: c.insert_many([{"v": value}]),
    "bulk_write": lambda c, value: c.bulk_write([UpdateOne({}, {"$set": {"v": value}}, True)]),
}
each_write = pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)


def lists(service):
    return service.db.get_collection("c", LISTS)


@each_write
@pytest.mark.parametrize("is_first", [False, True])
async def test_write_that_loses_its_connection_stores_its_whole_iterator(service, write, is_first):
    @service.once()
    async def handle(key):
        if not is_first:
            await service.insert(key, "earlier")  # which is replayed between the two sends
        await done(write(lists(service), map(str.upper, ["ab", "cd"])))

    service.proxy.arm(b"AB\0")
    await done(handle("k"))
    assert (service.runs, service.stored("v")) == (1, [["AB", "CD"]])


async def test_query_that_is_resent_keeps_its_filter(service):
    service.plain_db.c.insert_many([{"_id": 1}, {"_id": 2}, {"_id": 3}])

    @service.once()
    async def handle(key):
        return await done(lists(service).distinct("_id", {"_id": {"$nin": iter([1, 2])}}))

    admin, name = service.plain_db.client, service.app.name
    with fail_command(admin, app_name=name, commands=["distinct"], closeConnection=True, times=2):
        assert await done(handle("k")) == [3]


async def test_each_statement_has_its_own_bytes_after_a_rejected_one(service):
    service.plain_db.c.insert_one({"_id": 1, "v": []})

    @service.once()
    async def handle(key):
        with pytest.raises(DuplicateKeyError):
            await done(lists(service).insert_one({"_id": 1, "v": iter("a")}))
        await done(lists(service).insert_one({"_id": 2, "v": iter("b")}))

    await done(handle("k"))
    assert service.stored("v") == [["b"], []]


@each_write
@pytest.mark.parametrize(
    ("broken", "error"),
    [(lambda: map(int, "1x3"), ValueError), (lambda: iter([{1: 2}]), InvalidDocument)],
    ids=["raises", "invalid"],
)
async def test_error_halfway_through_an_iterator_is_raised(service, write, broken, error):
    @service.once()
    async def handle(key):
        with pytest.raises(error):
            await done(write(lists(service), broken()))
        await service.insert(key, v="later")

    await done(handle("k"))
    assert service.stored("v") == ["later"]


@each_write
async def test_error_shows_the_value_that_no_encoder_knows(service, write):
    options = CodecOptions(type_registry=TypeRegistry(fallback_encoder=lambda value: value))

    @service.once()
    async def handle(key):
        await done(write(service.db.get_collection("c", options), {"new"}))

    with pytest.raises(InvalidDocument, match=r"^Invalid document: cannot encode") as raised:
        await done(handle("k"))
    assert "'v': {'new'}" in repr(raised.value.document)


async def consume_buffered(service, work, count):
    """Feed messages to `work`, and return how often it has run."""
    runs = []

    async def handle(message):
        runs.append(message.offset())
        await work()

    service.app.topic("t", buffer_writes=True)(service.api.function(handle))
    await feed_async(service.app, "t", *[b""] * count)
    return len(runs)


@pytest.mark.usefixtures("whole_batches")
class TestBufferWrites:
    async def test_write_that_fills_the_buffer_is_whole(self, service):
        async def work():
            await done(lists(service).insert_one({"v": iter("ab"), "scan": bytes(800_000)}))

        assert await consume_buffered(service, work, 5) == 5
        assert service.stored("v") == [["a", "b"]] * 5

    async def test_write_beside_an_inner_transaction_is_whole(self, service):
        async def work():
            session = service.client.start_session()
            await done(session.start_transaction())
            await done(lists(service).insert_one({"v": iter("ab")}))
            await done(session.commit_transaction())
            await done(session.end_session())

        assert await consume_buffered(service, work, 2) == 2
        assert service.stored("v") == [["a", "b"]] * 2

    async def test_error_halfway_through_an_iterator_is_raised(self, service):
        async def work():
            with pytest.raises(ValueError, match="invalid literal"):
                await done(lists(service).insert_one({"v": map(int, "1x3")}))
            await done(service.db.c.insert_one({"v": "later"}))

        assert await consume_buffered(service, work, 3) == 3
        assert service.stored("v") == ["later"] * 3
        assert [each["insert"] for each in service.log.commands("insert")].count("c") == 1
