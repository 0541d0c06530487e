"""The shortcuts for large results change nothing that a caller gets or that a record holds."""

import datetime as dt
from collections import OrderedDict, UserDict
from contextlib import suppress
from zoneinfo import ZoneInfo

import bson
import pytest
from bson import ObjectId
from bson.codec_options import TypeRegistry
from pymongo.errors import DuplicateKeyError

from saferetry._values import losses
from saferetry._values.serialization import MAX_DOCUMENT_BYTES
from saferetry.errors import ConfigurationError
from tests.support.decoders import decoder
from tests.support.driving import done
from tests.support.service import sync_only

NOON = dt.datetime.fromisoformat("2026-03-01T12:00:00.123")


class Entity(dict):
    """Equals any document with its `_id`, whatever else that has lost."""

    __hash__ = None

    def __eq__(self, other):
        return self["_id"] == other["_id"]


def plain_rows():
    return [{"_id": ObjectId(), "booked": NOON, "tags": ["open"]} for _ in range(1_000)]


def first_and_repeated(service, result):
    @service.once()
    async def report(key):
        return result

    return report("k"), report("k")


@sync_only
async def test_plain_rows_are_not_compared_with_their_stored_form(service, monkeypatch):
    monkeypatch.delattr(losses, "_loss_of")
    rows = plain_rows()
    assert first_and_repeated(service, rows) == (rows, rows)


@sync_only
@pytest.mark.parametrize(
    "odd",
    [
        (2026, 3),
        NOON.replace(microsecond=123456),
        NOON.replace(tzinfo=dt.UTC),
        Entity(_id=7, period=(2026, 3)),
    ],
    ids=["tuple", "microseconds", "zone", "dict that compares by _id"],
)
async def test_the_last_row_keeps_what_bson_loses(service, odd):
    rows = plain_rows()
    rows[-1]["tags"].append(odd)
    for result in first_and_repeated(service, rows):
        assert repr(result) == repr(rows)


@sync_only
@pytest.mark.parametrize(
    "options",
    [
        {"tz_aware": True},
        {"type_registry": TypeRegistry([decoder(dt.datetime, lambda at: at.astimezone(dt.UTC))])},
    ],
    ids=["tz_aware", "type decoder"],
)
@pytest.mark.parametrize("zone", [None, ZoneInfo("Asia/Tokyo")], ids=["naive", "Tokyo"])
async def test_a_time_keeps_its_zone_on_a_client_that_reads_times_as_utc(service, options, zone):
    service.client_options.update(options)
    service.connect()
    rows = [{"booked": NOON.replace(tzinfo=zone)}]
    assert list(map(repr, first_and_repeated(service, rows))) == [repr(rows)] * 2


@sync_only
@pytest.mark.parametrize("document_class", [dict, OrderedDict, UserDict])
async def test_the_record_is_sent_in_its_plain_form(service, document_class):
    service.client_options["document_class"] = document_class
    service.connect()
    rows = [{"period": (2026, 3), "booked": NOON.replace(microsecond=123456)}]
    assert first_and_repeated(service, rows) == (rows, rows)
    [insert] = service.log.commands("insert")
    assert insert["documents"][0]["result"] == [{"period": [2026, 3], "booked": NOON}]


@sync_only
async def test_the_size_of_a_record_is_known_to_the_byte(service):
    @service.once(key="key", same=())
    async def export(key, size):
        return ["x" * size]

    export("a", 0)
    room = MAX_DOCUMENT_BYTES - len(bson.encode(service.records.find_one()))
    with pytest.raises(ConfigurationError, match=f"{MAX_DOCUMENT_BYTES + 1:,} bytes"):
        export("b", room + 1)


@sync_only
async def test_the_record_is_not_copied_for_a_replay(service):
    first, _ = first_and_repeated(service, plain_rows())
    [insert] = service.log.commands("insert")
    assert insert["documents"][0]["result"] is first


@pytest.mark.parametrize("period", [None, (2026, 3)], ids=["plain", "with a tuple"])
async def test_a_replay_stores_a_nested_result_as_it_was_returned(service, period):
    @service.once()
    async def report(key):
        return {"period": period, "tags": ["open"]}

    @service.once()
    async def close(key):
        result = await done(report(key))
        result["tags"].append("closed")
        with suppress(DuplicateKeyError):  # so that the next statement replays the transaction
            for _ in range(2):
                await done(service.db.c.insert_one({"_id": 0}))

    await done(close("k"))
    inserted = [command["insert"] for command in service.log.commands("insert")]
    assert inserted.count(service.records.name) == 3  # the nested call's record twice
    assert await done(report("k")) == {"period": period, "tags": ["open"]}
