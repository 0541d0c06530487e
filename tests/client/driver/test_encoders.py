"""A write that the guard has compared with a failed one is sent as PyMongo would send it."""

import datetime as dt
import itertools
import re
import tempfile
import uuid
import weakref
from decimal import Decimal
from types import SimpleNamespace

import pytest
import wrapt
from bson import SON, Binary, Code, DBRef, Decimal128, Int64
from bson.codec_options import CodecOptions, TypeCodec, TypeEncoder, TypeRegistry
from bson.errors import InvalidDocument
from bson.raw_bson import DEFAULT_RAW_BSON_OPTIONS
from pymongo import DeleteMany, UpdateMany
from pymongo.errors import (
    AutoReconnect,
    BulkWriteError,
    DuplicateKeyError,
    InvalidOperation,
    ServerSelectionTimeoutError,
)

from saferetry._client.retry.guard import write_comparison
from saferetry._tools.lab.ports import reserve_port
from saferetry.errors import RetryRefusedError
from tests.support.driving import done

pytestmark = [pytest.mark.extended, pytest.mark.both_runners]


class Rows:
    """It can be read only once, but is not an iterator."""

    def __init__(self, values):
        self._values = iter(values)

    def __iter__(self):
        return self._values


class RowsEncoder(TypeEncoder):
    python_type = Rows

    def transform_python(self, value):
        return list(value)


class Secret(wrapt.ObjectProxy):
    """It passes for what it wraps, except with `type`."""


class SecretEncoder(TypeEncoder):
    python_type = Secret

    def transform_python(self, value):
        return "redacted"


class DecimalCodec(TypeCodec):
    python_type = Decimal
    bson_type = Decimal128

    def transform_python(self, value):
        return Decimal128(value)

    def transform_bson(self, value):
        return value.to_decimal()


LISTS = TypeRegistry(fallback_encoder=list)
REGISTRIES = {"fallback": LISTS, "encoder": TypeRegistry([RowsEncoder()])}
DELETES = {
    "delete_many": lambda orders, query: orders.delete_many(query),
    "bulk_write": lambda orders, query: orders.bulk_write([DeleteMany(query)]),
}
UPDATES = {
    "update_many": lambda orders, update: orders.update_many({}, update),
    "bulk_write": lambda orders, update: orders.bulk_write([UpdateMany({}, update)]),
}


async def orders_after_failures(store, registry, **options):
    """Return the collection after an abandoned write, and after one whose repeat is refused."""
    orders = store.orders(type_registry=registry, **options)
    store.lose_replies("update", times=2)
    for update in ({"$set": {"v": ["old"]}}, {"$inc": {"n": 1}}):
        with pytest.raises(AutoReconnect):
            await done(orders.update_many({}, update))
    return orders


@pytest.mark.parametrize("registry", REGISTRIES.values(), ids=REGISTRIES)
@pytest.mark.parametrize("delete", DELETES.values(), ids=DELETES)
async def test_delete_keeps_a_wrapped_iterator_in_its_filter(store, delete, registry):
    orders = await orders_after_failures(store, registry)
    await done(delete(orders, {"_id": {"$nin": Rows([0, 1])}}))
    assert store.values("_id") == [0, 1]


async def test_clients_bulk_write_keeps_a_wrapped_iterator(store):
    orders = await orders_after_failures(store, LISTS)
    requests = [DeleteMany({"_id": {"$nin": Rows([0, 1])}}, namespace=orders.full_name)]
    if store.admin.server_info()["versionArray"] < [8]:
        with pytest.raises(InvalidOperation, match=r"8\.0"):
            await done(orders.database.client.bulk_write(requests))
    else:
        await done(orders.database.client.bulk_write(requests))
        assert store.values("_id") == [0, 1]


async def test_insert_stores_a_whole_temporary_file(store):
    registry = TypeRegistry(fallback_encoder=lambda file: file.read())
    orders = await orders_after_failures(store, registry)
    content = b"invoice" * 300_000
    with tempfile.NamedTemporaryFile() as file:
        file.write(content)
        file.seek(0)
        await done(orders.insert_many([{"_id": 9, "file": file}]))
    assert len(store.direct.find_one(9)["file"]) == len(content)


@pytest.mark.parametrize("update", UPDATES.values(), ids=UPDATES)
class TestUpdate:
    async def test_nested_values_are_whole(self, store, update):
        orders = await orders_after_failures(store, LISTS)
        await done(update(orders, {"$set": {"v": Rows([Rows("ab"), iter("cd")])}}))
        assert store.values("v") == [[["a", "b"], ["c", "d"]]] * 3

    async def test_repeat_is_whole_after_its_wait_for_the_earlier_copy(self, store, update):
        orders = await orders_after_failures(store, LISTS)
        store.direct.update_many({}, {"$unset": {"v": ""}})
        await done(update(orders, {"$set": {"v": Rows(["old"])}}))
        assert store.values("v") == [["old"]] * 3

    async def test_each_use_of_a_value_gets_one_call(self, store, update):
        numbers, next_number = itertools.count(), object()
        registry = TypeRegistry(fallback_encoder=lambda _: next(numbers))
        orders = await orders_after_failures(store, registry)
        await done(update(orders, {"$set": {"v": [next_number] * 3}}))
        assert store.values("v") == [[0, 1, 2]] * 3

    @pytest.mark.parametrize("container", [SON, wrapt.ObjectProxy])
    async def test_encoder_may_reuse_its_result(self, store, update, container):
        result = container({"items": []})

        def encode(rows):
            result["items"][:] = rows
            return result

        orders = await orders_after_failures(store, TypeRegistry([DecimalCodec()], encode))
        await done(update(orders, {"$set": {"v": [Rows([Decimal(1)]), Rows("a"), Rows("b")]}}))
        assert store.values("v")[0] == [{"items": [each]} for each in (Decimal128("1"), "a", "b")]

    async def test_proxy_of_a_list_gets_its_encoder(self, store, update):
        orders = await orders_after_failures(store, TypeRegistry([SecretEncoder()], vars))
        await done(update(orders, {"$set": {"v": SimpleNamespace(pins=Secret([1234]))}}))
        assert store.values("v") == [{"pins": "redacted"}] * 3

    async def test_invalid_result_raises_the_drivers_own_error(self, store, update):
        registry = TypeRegistry(fallback_encoder=lambda _: {1: 2})
        messages = set()
        for orders in (
            await orders_after_failures(store, registry),
            store.plain_orders(type_registry=registry),
        ):
            with pytest.raises(InvalidDocument) as raised:
                await done(update(orders, {"$set": {"v": object}}))
            messages.add(str(raised.value))
        assert len(messages) == 1

    async def test_error_halfway_through_a_value_is_raised(self, store, update):
        orders = await orders_after_failures(store, LISTS)
        with pytest.raises(ValueError, match="invalid literal"):
            await done(update(orders, {"$set": {"v": Rows(map(int, "1x3"))}}))
        assert store.values("v") == [["old"]] * 3

    async def test_repeat_is_refused_and_the_registry_is_unchanged(self, store, update):
        codec = DecimalCodec()
        registry = TypeRegistry([codec], list)
        orders = store.orders(type_registry=registry)
        store.lose_replies("update", times=1)
        for error in (AutoReconnect, RetryRefusedError):
            with pytest.raises(error):
                await done(update(orders, {"$inc": {"n": Decimal(1)}}))
        assert registry == TypeRegistry([codec], list)


@pytest.mark.parametrize("insert", ["insert_one", "insert_many"])
async def test_proxy_of_a_list_gets_its_encoder_in_a_handler(service, insert):
    codec = CodecOptions(type_registry=TypeRegistry([SecretEncoder()]))
    service.plain_db.taken.insert_one({"_id": 1})

    @service.once()
    async def handle(key):
        document = {"v": Secret([1234])}
        write = getattr(service.db.get_collection("c", codec), insert)
        await done(write(document if insert == "insert_one" else [document]))
        with pytest.raises(DuplicateKeyError):  # the first write is then replayed
            await service.insert(1, "taken")

    await done(handle("k"))
    assert service.stored("v") == ["redacted"]


async def test_filter_for_another_collection_is_not_encoded_early(store, monkeypatch):
    orders = await orders_after_failures(store, LISTS)
    digested = []
    monkeypatch.setattr(write_comparison, "_digest", lambda value, _: digested.append(value))
    await done(orders.archive.delete_many({"_id": {"$in": Rows([0])}}))
    assert digested == []


async def test_stored_bytes_are_those_of_plain_pymongo(store):
    values = [
        Int64(1),
        -0.0,
        uuid.uuid4(),
        Binary(b"old", 2),
        dt.datetime.max.replace(tzinfo=dt.UTC),
        re.compile("a", re.IGNORECASE),
        Code("x", {"x": 1}),
        DBRef("orders", 1),
        {"text": "long" * 100_000, "_id": 1},
    ]
    options = {"uuidRepresentation": "javaLegacy"}
    raw = store.direct.with_options(DEFAULT_RAW_BSON_OPTIONS)
    stored = set()
    for orders in (
        await orders_after_failures(store, LISTS, **options),
        store.plain_orders(type_registry=LISTS, **options),
    ):
        await done(orders.insert_many([{"_id": 9, "v": Rows(values)}]))
        stored.add(bytes(raw.find_one_and_delete({"_id": 9}).raw))
    assert len(stored) == 1


async def test_subclass_of_the_collection_still_sends_the_write(store):
    orders = store.orders(type_registry=LISTS)

    class OneTenant(type(orders)):
        def _delete(self, conn, criteria, *args, **kwargs):
            return super()._delete(conn, {**criteria, "_id": 2}, *args, **kwargs)

    await done(OneTenant(orders.database, orders.name).delete_many({}))
    assert store.values("_id") == [0, 1]


async def test_unsent_write_leaves_an_iterator_inside_a_custom_value(store):
    def encode(value):
        return vars(value) if isinstance(value, SimpleNamespace) else list(value)

    registry = TypeRegistry(fallback_encoder=encode)
    orders = await orders_after_failures(store, registry)
    documents = [{"_id": 9, "v": SimpleNamespace(rows=iter("ab"))}]
    unreachable = store.api.client(
        f"mongodb://127.0.0.1:{reserve_port()}", type_registry=registry, serverSelectionTimeoutMS=1
    )
    with pytest.raises(ServerSelectionTimeoutError):
        await done(unreachable.shop[store.name].insert_many(documents))
    await done(orders.insert_many(documents))
    assert store.direct.find_one(9)["v"] == {"rows": ["a", "b"]}


async def test_write_error_names_the_applications_own_document(store):
    orders = await orders_after_failures(store, LISTS)
    document = {"_id": 0, "v": {"a"}}
    with pytest.raises(BulkWriteError) as raised:
        await done(orders.insert_many([document]))
    assert raised.value.details["writeErrors"][0]["op"] is document


@pytest.mark.usefixtures("without_cycle_collector")
async def test_values_are_released_when_the_call_returns(store):
    orders = await orders_after_failures(store, LISTS)
    document = {"v": Rows("a")}
    reference = weakref.ref(document["v"])
    await done(orders.insert_many([document]))
    document.clear()
    assert reference() is None
