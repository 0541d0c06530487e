"""Bulk writes with everyday filters get through a lost reply, and never end in a wrong order."""

from contextlib import ExitStack

import pytest
from pymongo import UpdateOne
from pymongo.errors import AutoReconnect

from saferetry._client.retry.resend.document_keys import flattened
from tests.support import Fault, fail_command, random_name
from tests.support.driving import done
from tests.support.service import sync_only
from tests.support.store import short_backoff

__all__ = ["short_backoff"]

ARTICLE = {"_id": 1, "k": 1, "editors": ["ann", "bob"], "title": "old"}


def assign(query, **fields):
    return UpdateOne(query, {"$set": fields})


@pytest.fixture
def sharded(service, shard):
    """A sharded collection whose first update loses its reply."""
    shard("c")
    service.proxy.arm(command="update")
    return service.db.c


@pytest.mark.parametrize(
    "changes",
    [[(1, 0), (2, 5), (101, 6)], [(1, 0), (101, 6), (2, 4), (2, 4), (2, 5)]],
    ids=["each document once", "repeated keys"],
)
async def test_filters_with_and_name_their_documents(service, sharded, changes):
    service.plain_db.c.insert_many({"k": k, "sku": "x", "n": 0} for k in (1, 2, 101))
    requests = [assign({"$and": [{"k": k}, {"sku": "x"}]}, n=n) for k, n in changes]
    await done(sharded.bulk_write(requests))
    assert (service.stored("n"), service.proxy.hits) == ([0, 5, 6], 1)


@pytest.mark.parametrize(
    ("query", "flat"),
    [
        ({"a": 1, "$and": [{"b": 2}, {"$and": ({"c": 3},)}]}, {"a": 1, "b": 2, "c": 3}),
        ({"$and": [{"a": 1}, {"a": 2, "b": 3}]}, {"b": 3, "$and": [{"a": 1}, {"a": 2}]}),
        ({"a": 1, "$and": [{"a": 2}]}, {"a": 1, "$and": [{"a": 2}]}),
        ({"$and": [1]}, {"$and": [1]}),
        ({"$and": [{"$and": 1}]}, {"$and": [{"$and": 1}]}),
    ],
)
def test_and_remains_only_for_repeated_fields_and_invalid_clauses(query, flat):
    assert flattened(query) == flat


@pytest.mark.parametrize(
    "query",
    [
        lambda editor: {"_id": 1, "editors": editor},
        lambda editor: {"_id": 1, "k": 1, "editors": editor},
        lambda editor: {"$and": [{"_id": 1}, {"editors": editor}]},
        lambda editor: {"$and": [{"k": 1}, {"editors": editor}]},
        lambda editor: {"k": 1, "$and": [{"editors": editor}]},
    ],
    ids=["_id", "_id and shard key", "$and", "$and without _id", "$and beside shard key"],
)
async def test_filters_with_different_elements_share_a_document(service, sharded, query):
    service.plain_db.c.insert_one(ARTICLE)
    requests = [assign(query("ann"), title="old"), assign(query("bob"), title="new")]
    with pytest.raises(AutoReconnect, match="rolled back on its shard"):
        await done(sharded.bulk_write(requests))
    assert service.stored("title") == ["new"]


@sync_only
def test_spellings_that_the_collation_equates_share_a_document(service, admin):
    service.plain_db.create_collection("c", collation={"locale": "en", "strength": 1})
    name = service.db.c.full_name
    admin.admin.command("shardCollection", name, key={"k": 1}, collation={"locale": "simple"})
    service.plain_db.c.insert_one({"k": 1, "sku": "e", "n": 5})
    changes = [("e", 5), ("x", 6), ("É", 7)]
    service.proxy.arm(command="update")
    with pytest.raises(AutoReconnect, match="rolled back on its shard"):
        service.db.c.bulk_write([assign({"$and": [{"k": 1}, {"sku": s}]}, n=n) for s, n in changes])
    assert service.stored("n") == [7]


@sync_only
def test_ids_in_and_that_the_collation_equates_share_a_document(service):
    service.plain_db.create_collection("c", collation={"locale": "en", "strength": 1})
    service.plain_db.c.insert_one({"_id": "e", "k": 1, "n": 5})
    changes = [("e", 5), ("é", 7)]
    service.proxy.arm(command="update")
    service.db.c.bulk_write([assign({"$and": [{"_id": i}, {"k": 1}]}, n=n) for i, n in changes])
    assert (service.stored("n"), service.proxy.hits) == ([7], 1)


@sync_only
def test_array_that_the_write_has_overwritten_is_not_taken_for_absent(service, sharded):
    service.plain_db.c.insert_one(ARTICLE)
    ann, bob = ({"$and": [{"k": 1}, {"editors": editor}]} for editor in ("ann", "bob"))
    requests = [UpdateOne(ann, {"$set": {"title": "old"}}, upsert=True), assign(bob, editors="bob")]
    with pytest.raises(AutoReconnect, match="rolled back on its shard"):
        sharded.bulk_write(requests)
    assert service.stored("editors") == ["bob"]


@pytest.mark.parametrize("tier", ["basic", ["basic", "trial"]], ids=["string", "array"])
async def test_alternatives_for_one_id_get_through_without_the_find_privilege(
    service, sharded, login, tier
):
    database = service.plain_db
    database.c.insert_one({"_id": 1, "k": 1, "tier": tier, "n": 0})
    privilege = {"resource": {"db": database.name, "collection": "c"}, "actions": ["update"]}
    database.command("createRole", "sink", privileges=[privilege], roles=[])
    users = database.client[login.get("authSource", "admin")]
    users.command("updateUser", login["username"], roles=[{"role": "sink", "db": database.name}])
    prices = {"gold": 5, "basic": 7}
    requests = [assign({"_id": 1, "k": 1, "tier": name}, n=n) for name, n in prices.items()]
    await done(sharded.bulk_write(requests))
    assert (service.stored("n"), service.proxy.hits) == ([7], 1)


async def test_filters_that_come_to_share_a_document_are_not_resent_again(service, shard):
    def add_editor():
        service.plain_db.c.update_one({"k": 1}, {"$push": {"editors": "ann"}})

    def choose_fault(command, frame):
        is_write = command == "update" and b"title" in frame and b"stmtIds" not in frame
        return next(lost_replies, None) if is_write else None

    shard("c")
    service.plain_db.c.insert_one({**ARTICLE, "editors": ["bob"]})
    ann, bob = ({"_id": 1, "k": 1, "editors": editor} for editor in ("ann", "bob"))
    lost_replies = iter([Fault("close"), Fault("close", on_hit=add_editor)])
    service.proxy.follow(choose_fault)
    with pytest.raises(AutoReconnect, match="rolled back on its shard"):
        await done(service.db.c.bulk_write([assign(ann, title="draft"), assign(bob, title="new")]))
    assert (service.stored("title"), service.proxy.hits) == (["new"], 2)


async def test_one_id_is_noticed_beside_a_filter_without_any(service, sharded):
    service.plain_db.c.insert_one(ARTICLE)
    requests = [
        assign({"_id": 1, "k": 1, "editors": "ann"}, title="old"),
        assign({"_id": 1, "k": 1, "editors": "bob"}, title="new"),
        assign({"k": 2, "editors": "cy"}, title="other"),
    ]
    with pytest.raises(AutoReconnect, match="rolled back on its shard"):
        await done(sharded.bulk_write(requests))
    assert service.stored("title") == ["new"]


async def test_filters_with_one_id_get_through_if_they_set_different_fields(service, sharded):
    service.plain_db.c.insert_one(ARTICLE)
    ann, bob = ({"_id": 1, "editors": editor} for editor in ("ann", "bob"))
    await done(sharded.bulk_write([assign(ann, title="old"), assign(bob, body="new")]))
    assert service.plain_db.c.find_one() == {**ARTICLE, "body": "new"}


async def test_one_id_under_two_shard_keys_names_two_documents(service, sharded):
    service.plain_db.c.insert_many({"_id": 1, "k": k, "n": 0} for k in (1, 101))
    requests = [assign({"k": 1, "_id": 1}, n=0), assign({"k": 101, "_id": 1}, n=5)]
    await done(sharded.bulk_write(requests))
    assert (service.stored("n"), service.proxy.hits) == ([0, 5], 1)


@pytest.mark.parametrize("fault", ["cut", "close"], ids=["lost request", "lost reply"])
async def test_first_upserts_into_a_new_database_are_resent(api, cluster, proxy, fault):
    relay = proxy()
    client = api.client(relay.uri(socketTimeoutMS=60_000), **cluster.root_login)
    upsert = {"filter": {"k": 1}, "update": {"$inc": {"n": 1}}, "upsert": True}
    for write, expected in (
        (lambda collection: collection.update_one(**upsert), 1),
        (lambda collection: collection.bulk_write([UpdateOne(**upsert)] * 2), 2),
    ):
        name = random_name("new")
        relay.arm(command="update", mode=fault)
        await done(write(client[name].c))
        assert ([each["n"] for each in cluster.admin[name].c.find()], relay.hits) == ([expected], 1)


@pytest.mark.parametrize(
    ("bystander", "questions"),
    [({}, 1), ({"shop": "a", "sku": ["y", "z"]}, 2)],
    ids=["no array", "array that only mixed values select"],
)
async def test_questions_about_shared_documents_have_a_limit_and_begin_cheaply(
    service, sharded, bystander, questions
):
    keys = [{"shop": "a", "sku": "x"}, {"shop": "b", "sku": "y"}, {"shop": "c", "sku": "z"}]
    service.plain_db.c.insert_many({"k": 1, "n": 0, **key} for key in (*keys, bystander))
    requests = [
        assign({"$and": [{"k": 1}, key]}, n=n) for key, n in zip(keys, (0, 0, 5), strict=True)
    ]
    await done(sharded.bulk_write(requests))
    asked = [each for each in service.log.commands("update") if each["updates"][0].get("multi")]
    assert ["maxTimeMS" in each for each in asked] == [True] * questions
    assert "$or" not in str(asked[0]["updates"])
    assert service.stored("n") == [0, 0, 0, 5]


@sync_only
@pytest.mark.parametrize(
    ("needle", "server", "reason"),
    [
        (b"stmtIds", "shard", "did not tell which operations"),
        (b"$nor", "shard", "rolled back on its shard"),
        (b"$nor", "mongos", "rolled back on its shard"),
    ],
    ids=["history", "overlap on the shard", "overlap on mongos"],
)
def test_check_that_the_server_rejects_does_not_permit_the_resend(
    cluster, service, shard, needle, server, reason
):
    shard("c")
    service.plain_db.c.insert_one(ARTICLE)
    requests = [
        assign({"_id": 1, "k": 1, "editors": "ann"}, title="old"),
        assign({"_id": 1, "k": 1, "editors": "bob"}, title="new"),
    ]
    rejection = fail_command(
        cluster.shard_admins["a"] if server == "shard" else cluster.admin,
        app_name=service.app.name,
        commands=["update"],
        times=1,
        failInternalCommands=True,
        errorCode=2,
    )
    lost_replies = iter([Fault("close")])

    def choose_fault(command, frame):
        if needle in frame:
            stack.enter_context(rejection)
        return next(lost_replies, None) if command == "update" else None

    service.proxy.follow(choose_fault)
    with ExitStack() as stack, pytest.raises(AutoReconnect, match=reason):
        service.db.c.bulk_write(requests)
    assert service.stored("title") == ["new"]
