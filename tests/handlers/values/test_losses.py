"""Without a declared type, results and arguments keep their tuples, times and write results."""

import datetime as dt
import enum
from collections import OrderedDict, namedtuple
from dataclasses import dataclass
from decimal import Decimal
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

import pytest
from bson import Binary, Decimal128
from bson.codec_options import CodecOptions, TypeCodec, TypeRegistry
from bson.raw_bson import RawBSONDocument
from dateutil import tz
from freezegun import freeze_time
from pymongo import InsertOne, UpdateOne
from pymongo.results import ClientBulkWriteResult, InsertOneResult
from werkzeug.datastructures import MultiDict

from saferetry import App
from saferetry.errors import ConfigurationError
from saferetry.testing import MockClient, drain
from tests.support.decoders import DISTORTING_REGISTRY, decoder
from tests.support.driving import done
from tests.support.encryption import auto_encryption
from tests.support.service import sync_only

TOKYO = dt.datetime(2026, 3, 1, 8, 0, 0, 123456, ZoneInfo("Asia/Tokyo"))
NAIVE = dt.datetime.fromisoformat("2026-01-01")
VALUES = [
    ({"error": "declined"}, 402),
    (),
    [(1, (2, [3, ()])), {"0": (4,), "$a.b": {"at": TOKYO}, "": [None, (5,)]}],
    TOKYO,
    dt.datetime(2026, 1, 1, tzinfo=dt.UTC),
    dt.datetime(2026, 1, 1, tzinfo=ZoneInfo("Europe/London")),
    dt.datetime(2026, 1, 1, tzinfo=dt.timezone(dt.timedelta(hours=-3, minutes=-30))),
    dt.datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"), fold=1),
    NAIVE,
    NAIVE.replace(microsecond=1),
    dt.datetime.max.replace(tzinfo=dt.UTC),
]


@dataclass(frozen=True)
class Sku:
    number: Decimal


class SkuCodec(TypeCodec):
    python_type = Sku
    bson_type = Decimal128

    def transform_python(self, value):
        return Decimal128(value.number)

    def transform_bson(self, value):
        return Sku(value.to_decimal())


async def pass_on(app, api, value):
    """Return what the first caller, a repeat and an after-commit function get of a value."""
    received = []

    @app.after_commit
    def send(first, *, second):
        received.extend([first, second])

    @app.once(key="key")
    @api.function
    async def handle(key):
        send(value, second=value)
        return value

    results = [await done(handle("k")), await done(handle("k"))]
    await done(drain(app))
    assert len(received) == 2
    return results + received


@pytest.mark.parametrize("tz_aware", [False, True])
async def test_values_arrive_unchanged(service, tz_aware):
    service.connect(tz_aware=str(tz_aware).lower())
    for copy in await pass_on(service.app, service.api, VALUES):
        assert repr(copy) == repr(VALUES)


@sync_only
@pytest.mark.parametrize("value", VALUES, ids=range(len(VALUES)))
async def test_each_value_arrives_unchanged_on_the_mock(api, value):
    copies = await pass_on(App("shop", MockClient()), api, value)
    assert list(map(repr, copies)) == [repr(value)] * 4


@sync_only
async def test_other_classes_arrive_as_their_base(api):
    status = enum.StrEnum("Status", "PAID").PAID
    moment = dt.datetime(2026, 7, 1, 12, tzinfo=tz.gettz("Europe/Berlin"))
    value = {status: namedtuple("Pair", "status at")(status, moment)}
    offset = dt.timezone(dt.timedelta(hours=2))
    for copy in await pass_on(App("shop", MockClient()), api, value):
        assert repr(copy) == repr({"paid": ("paid", moment.replace(tzinfo=offset))})


@sync_only
async def test_a_subclass_of_dict_is_read_as_bson_reads_it(api):
    form = MultiDict({"at": TOKYO})
    form.setlist("tags", [])
    copies = await pass_on(App("shop", MockClient()), api, form)
    assert copies == [{"at": [TOKYO], "tags": []}] * 4


@sync_only
async def test_a_value_that_loses_nothing_gets_no_further_field(service):
    send = service.app.after_commit(lambda value: None)

    @service.once()
    async def handle(key):
        value = {"rows": [[1, "a", NAIVE]]}
        send(value)
        return value

    handle("k")
    assert "result_losses" not in service.records.find_one()
    assert "losses" not in service.plain_db.saferetry_outbox.find_one()


@sync_only
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"type_registry": DISTORTING_REGISTRY}, ("PAID", {"at": TOKYO})),
        (
            {"type_registry": TypeRegistry([decoder(dt.datetime, dt.datetime.isoformat)])},
            ("paid", {"at": "2026-02-28T23:00:00.123000"}),
        ),
        (
            {"type_registry": TypeRegistry([decoder(Binary, Binary.as_uuid)])},
            ("paid", {"at": TOKYO}),
        ),
        ({"document_class": OrderedDict}, ("paid", OrderedDict(at=TOKYO))),
    ],
    ids=["text", "times", "binary data", "document_class"],
)
async def test_the_clients_decoders_still_apply(service, options, expected):
    service.client_options.update(options)
    service.connect()
    copies = await pass_on(service.app, service.api, ("paid", {"at": TOKYO}))
    assert list(map(repr, copies)) == [repr(expected)] * 4


@sync_only
async def test_a_frozen_time_keeps_its_zone(api):
    app = App("shop", MockClient())
    with freeze_time(TOKYO, real_asyncio=True):
        copies = await pass_on(app, api, dt.datetime.now(TOKYO.tzinfo))
    assert [copy.isoformat() for copy in copies] == [TOKYO.isoformat()] * 4


async def test_values_pass_through_automatic_decryption(service):
    service.client_options["auto_encryption_opts"] = auto_encryption(service.db.name)
    service.connect()
    assert await pass_on(service.app, service.api, (TOKYO, "paid")) == [(TOKYO, "paid")] * 4


@sync_only
async def test_a_raw_document_stays_as_it_is(service):
    service.client_options["document_class"] = RawBSONDocument
    service.connect()
    for body, status in await pass_on(service.app, service.api, ({"lines": (1,)}, 402)):
        assert (type(body), body["lines"], status) == (RawBSONDocument, [1], 402)


@sync_only
async def test_a_machine_without_the_zone_gets_the_offset(service, monkeypatch):
    def missing(key):
        raise ZoneInfoNotFoundError(key)

    @service.once()
    async def handle(key):
        return TOKYO

    handle("k")
    monkeypatch.setattr("saferetry._values.losses.ZoneInfo", missing)
    assert handle("k").isoformat() == TOKYO.isoformat()


async def test_a_nested_call_keeps_its_result(service):
    @service.once()
    async def inner(key):
        return TOKYO, 402

    @service.once()
    async def outer(key):
        return [await done(inner(key)), await done(inner(key))]

    assert repr(await done(outer("k"))) == repr([(TOKYO, 402)] * 2)


WRITES = {
    "inserted_id": (lambda c: c.insert_one({"_id": 0}), 0),
    "inserted_ids": (lambda c: c.insert_many([{"_id": 1}, {"_id": 2}]), [1, 2]),
    "modified_count": (lambda c: c.update_many({}, {"$set": {"n": 1}}), 3),
    "upserted_id": (lambda c: c.update_one({"_id": 3}, {"$set": {"n": 1}}, upsert=True), 3),
    "deleted_count": (lambda c: c.delete_one({"_id": 1}), 1),
    "upserted_ids": (
        lambda c: c.bulk_write([UpdateOne({"_id": 4}, {"$set": {"n": 1}}, upsert=True)]),
        {0: 4},
    ),
}


async def check_write_results(app, api, collection):
    @app.once(key="key")
    @api.function
    async def write(key):
        return await done(WRITES[key][0](collection))

    for attribute, (_, expected) in WRITES.items():
        for _ in range(2):
            assert getattr(await done(write(attribute)), attribute) == expected


async def test_write_results_are_returned(service):
    await check_write_results(service.app, service.api, service.db.c)


@sync_only
async def test_an_inserted_id_keeps_its_zone(service):
    @service.once()
    async def write(key):
        return service.db.c.insert_one({"_id": TOKYO})

    assert [repr(write("k").inserted_id) for _ in range(2)] == [repr(TOKYO)] * 2


@sync_only
async def test_write_results_are_returned_on_the_mock(api):
    client = MockClient()
    await check_write_results(App("shop", client), api, client.shop.c)


async def test_a_verbose_result_of_the_clients_bulk_write_is_returned(service):
    if await service.lacks_client_bulk_write():
        return

    @service.once()
    async def write(key):
        requests = [InsertOne({"_id": 7}, namespace=service.db.c.full_name)]
        return await done(service.client.bulk_write(requests, verbose_results=True))

    for result in (await done(write("k")), await done(write("k"))):
        assert isinstance(result, ClientBulkWriteResult)
        assert result.insert_results[0].inserted_id == 7


async def test_an_inserted_id_may_need_a_type_encoder(service):
    service.client_options["type_registry"] = TypeRegistry([SkuCodec()])
    service.connect()

    @service.once()
    async def write(key):
        return await done(service.db.c.insert_one({"_id": Sku(Decimal(7))}))

    assert [(await done(write("k"))).inserted_id for _ in range(2)] == [Sku(Decimal(7))] * 2


@sync_only
async def test_an_id_that_only_its_collection_can_encode_does_not_fail_the_call(service, caplog):
    options = CodecOptions(type_registry=TypeRegistry([SkuCodec()]))

    @service.once()
    async def write(key):
        return service.db.get_collection("c", options).insert_one({"_id": Sku(Decimal(7))})

    assert [write("k"), write("k")] == [None, None]
    assert service.stored() == [Decimal128("7")]
    assert "no type encoder" in caplog.text


@sync_only
async def test_a_write_result_arrives_as_an_argument(api):
    result = InsertOneResult(1, acknowledged=True)
    received = await pass_on(App("shop", MockClient()), api, result)
    assert list(map(repr, received)) == [repr(result)] * 4


@sync_only
async def test_an_argument_that_would_arrive_as_none_is_refused(api):
    result = InsertOneResult(Sku(Decimal(7)), acknowledged=True)
    with pytest.raises(ConfigurationError, match="would get None"):
        await pass_on(App("shop", MockClient()), api, result)
