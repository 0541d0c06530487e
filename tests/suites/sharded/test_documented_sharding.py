"""saferetry's collections work when they are sharded with the commands in the documentation."""

import asyncio
import json
import re
from pathlib import Path

import pytest

from saferetry._base.steps import run
from saferetry._worker.consumer.offsets.store import (
    OffsetMovedError,
    OffsetStore,
    offsets_collection,
)
from tests.support.driving import done
from tests.support.service import sync_only
from tests.worker.consumer.keyed import Ledger, each_mode, payment

pytestmark = pytest.mark.slow  # keeps a sharded cluster busy, or waits for it

PAGE = (Path(__file__).parents[3] / "docs/sharded-clusters.md").read_text(encoding="utf-8")


def shard_as_documented(cluster, database, *, has_documents=False):
    if has_documents:
        for name, key in re.findall(r"db\.(\w+)\.createIndex\((.+)\)", PAGE):
            database[name].create_index(json.loads(key))
    for name, key in re.findall(r'sh\.shardCollection\("shop\.(\w+)", (.+)\)', PAGE):
        database.client.admin.command(
            "shardCollection", database[name].full_name, key=json.loads(key)
        )
    for name in re.findall(r'(?m)^sh\.disableBalancing\("shop\.(\w+)"\)', PAGE):
        cluster.disable_balancing(database[name].full_name)


async def test_concurrent_calls_take_effect_once_with_records_on_both_shards(service, cluster):
    shard_as_documented(cluster, service.plain_db)
    service.plain_db.create_collection("c")

    @service.once()
    async def handle(key):
        await done(service.db.c.insert_one({"key": key}))
        return key

    for key in range(24):
        assert await service.call_concurrently(handle, key, key) == [key, key]

    assert sorted(service.stored("key")) == list(range(24))
    for shard in cluster.shard_admins.values():
        assert shard[service.db.name].saferetry_records.find_one()


@each_mode
async def test_topics_keys_take_effect_once_with_records_on_both_shards(service, cluster, mode):
    shard_as_documented(cluster, service.plain_db)
    service.plain_db.create_collection("c")
    ledger = Ledger(service, mode)
    ledger.define()
    ledger.fail_at(lambda each: each.cents < 0)
    ids = sorted(f"p{number}" for number in range(24))
    [letter] = await ledger.feed(payment(ids[0]), payment(ids[1], -1), payment(ids[2]))
    assert letter.message.offset() == 1

    service.proxy.arm(command="commitTransaction", times=2)
    feeds = [
        ledger.feed(*(payment(each, partition=number) for each in log))
        for number, log in enumerate([ids, ids[::-1]])
    ]
    assert await asyncio.gather(*feeds) == [[], []]
    assert ledger.rows == ledger.keys == ids
    for shard in cluster.shard_admins.values():
        assert shard[service.db.name].saferetry_records.find_one()


@sync_only
async def test_each_shard_gets_a_batchs_records_in_one_command(service, cluster):
    shard_as_documented(cluster, service.plain_db)
    service.plain_db.create_collection("c")
    ledger = Ledger(service, "list")
    ledger.define(writes=lambda _: False)
    await ledger.feed(*(payment(f"warm-up {number}") for number in range(50)))
    shards = [each[service.db.name] for each in cluster.shard_admins.values()]
    for shard in shards:
        shard.command("profile", 2)
    await ledger.feed(*(payment(f"p{number}") for number in range(200)))
    for shard in shards:
        shard.command("profile", 0)
        assert shard.system.profile.count_documents({"command.insert": "saferetry_records"}) == 1


@sync_only
async def test_records_from_before_the_sharding_are_honoured(service, cluster):
    @service.once()
    async def handle(key):
        await done(service.db.c.insert_one({"key": key}))

    handle("before")
    shard_as_documented(cluster, service.plain_db, has_documents=True)
    handle("before")
    handle("after")

    assert service.stored("key") == ["after", "before"]


@sync_only
async def test_only_one_consumer_advances_a_sharded_offset(service, cluster):
    shard_as_documented(cluster, service.plain_db)
    assert service.plain_db.command("collStats", "saferetry_progress")["sharded"]
    collection = offsets_collection(service.client, service.db.name)
    owner, rival = (OffsetStore(collection, "cluster", "app", "topic", "id", 0) for _ in range(2))

    for offset in (1, 2):  # an upsert, then an update
        run(owner.advance(offset))
        with pytest.raises(OffsetMovedError):
            run(rival.advance(offset))
        run(rival.load())

    assert service.stored("next", "saferetry_progress") == [2]
