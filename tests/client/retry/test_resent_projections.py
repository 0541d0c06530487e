"""A resent `findAndModify` returns only what its projection selects."""

import itertools
from dataclasses import dataclass
from decimal import Decimal

import pytest
from bson import SON, CodecOptions, DBRef, Decimal128
from bson.codec_options import TypeRegistry
from bson.raw_bson import RawBSONDocument
from pymongo import ReturnDocument
from pymongo.errors import OperationFailure

from tests.client.retry.loops import INCREMENT
from tests.support.decoders import decoder
from tests.support.driving import done
from tests.support.encryption import ALGORITHM, auto_encryption, client_encryption
from tests.support.service import sync_only

USER = {
    "_id": 7,
    "name": "ann",
    "password": "secret",
    "balance": Decimal128("1.50"),
    "card": {"number": "4111", "holder": {"name": "ann", "pin": 1}},
    "logins": [{"at": 1, "token": "a"}, 5, [{"at": 2, "token": "b"}], {"tags": [1, 2, 3]}],
    "scores": [1, 2, 3, 4],
    "roles": ["admin"],
    "team": DBRef("teams", 3, key="secret"),
}
RULES = [
    *({name: flag} for flag in (0, 1) for name in ("_id", "password", "card.holder.pin")),
    *({name: flag} for flag in (False, True) for name in ("logins.token", "name.x", "team.key")),
    *({"scores": {"$slice": part}} for part in (2, -1, 0, 2.0, (1, 2), [-3, 2], [-9, 2])),
    {"logins.tags": {"$slice": 1}},
    {"card": {"holder": {"name": 1}}},
    {"card": {"number": 0.0}},
    {"balance": Decimal128("0")},
    {"balance": {"$slice": 1}},
    {"team.$id": 1},
    {"absent": 1},
    {"roles": {"$elemMatch": {"$eq": "admin"}}},
    {"name": {"$meta": "randVal"}},
]
CALLS = {
    "update": lambda c, fields: c.find_one_and_update({"_id": 7}, INCREMENT, fields),
    "replace": lambda c, fields: c.find_one_and_replace({"_id": 7}, {"name": "bob"}, fields),
    "delete": lambda c, fields: c.find_one_and_delete({"_id": 7}, fields),
}


@pytest.fixture
def users(store):
    store.direct.insert_one(USER)
    return store.orders()


async def resend(store, users, fields, query=None, **options):
    store.lose_replies("findAndModify", times=1)
    found = await done(users.find_one_and_update(query or {"_id": 7}, INCREMENT, fields, **options))
    assert store.proxy.hits == 1
    return found


def with_codec(users, *decoders, document_class=dict):
    codec = CodecOptions(document_class, type_registry=TypeRegistry(decoders))
    return users.with_options(codec_options=codec)


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
@pytest.mark.parametrize("lost", [1, 3], ids=["PyMongo's resend", "saferetry's resend"])
async def test_excluded_field_is_not_returned(store, users, call, lost):
    expected = store.direct.find_one({"_id": 7}, {"password": 0})
    store.lose_replies("findAndModify", times=lost)
    assert await done(call(users, {"password": 0})) == expected
    assert store.log.names() == ["findAndModify"] * (lost + 1)


@sync_only
async def test_result_equals_the_servers_for_each_pair_of_rules(store, users):
    """Each write is sent twice under one `txnNumber`, which is quicker than losing its reply."""
    pairs = [first | second for first, second in itertools.combinations(RULES, 2)]
    accepted = 0
    with users.database.client.start_session() as session:
        for fields in [*RULES, *pairs, ["name", "card.number"], {}, []]:
            try:
                first = users.find_one_and_update({"_id": 7}, INCREMENT, fields, session=session)
            except OperationFailure:
                continue  # it mixes inclusion and exclusion, or its paths collide
            session._server_session._transaction_id -= 1
            second = users.find_one_and_update({"_id": 7}, INCREMENT, fields, session=session)
            assert second == first, fields
            accepted += 1
    assert store.values()[-1] == accepted > 200


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"name": 1, "password": "hidden", "size": {"$size": "$scores"}}, {"name": "ann"}),
        ({"scores": {"$slice": ["$scores", 1]}}, {}),
        ({"scores": {"$elemMatch": {"$gt": 2}}}, {"scores": USER["scores"]}),
        ({"scores.$": 1}, {"scores": USER["scores"]}),
    ],
)
async def test_expressions_and_filters_are_not_evaluated(store, users, fields, expected):
    assert await resend(store, users, fields, {"scores": 3}) == {"_id": 7, **expected}


async def test_resend_that_runs_for_the_first_time_keeps_the_servers_result(store, users):
    fields = {"scores": {"$slice": [1, 2]}, "size": {"$size": "$scores"}}
    with store.fail("findAndModify", times=2, closeConnection=True):
        found = await done(users.find_one_and_update({"_id": 7}, INCREMENT, fields))
    assert found == {"_id": 7, "scores": [2, 3], "size": 4}


@pytest.mark.parametrize(
    ("returns", "expected"), [(ReturnDocument.BEFORE, None), (ReturnDocument.AFTER, {"n": 1})]
)
async def test_upsert(store, users, returns, expected):
    options = {"upsert": True, "return_document": returns}
    assert await resend(store, users, {"_id": 0}, {"_id": 8}, **options) == expected


@pytest.mark.parametrize("document_class", [dict, SON, RawBSONDocument])
async def test_result_has_the_collections_class_and_is_decoded_once(store, users, document_class):
    decoders = decoder(Decimal128, Decimal128.to_decimal), decoder(str, lambda text: text + "!")
    users = with_codec(users, *decoders, document_class=document_class)
    found = await resend(store, users, {"balance": 1, "card.number": 1})
    assert type(found) is type(found["card"]) is document_class
    assert list(found) == ["_id", "balance", "card"]
    assert (found["balance"], dict(found["card"])) == (Decimal("1.50"), {"number": "4111!"})


async def test_decoded_object_that_contains_an_excluded_field_is_left_out(store, users):
    @dataclass
    class Holder:
        name: str
        pin: int = 0

    holders = decoder(dict, lambda fields: Holder(**fields) if "pin" in fields else fields)
    users = with_codec(users, holders, decoder(list, tuple))
    found = await resend(store, users, {"card.holder.pin": 0, "scores": {"$slice": 1}})
    assert (found["card"], found["scores"]) == ({"number": "4111"}, (1,))


async def test_decrypted_fields_are_not_sent_to_the_server(store, database_name):
    with client_encryption(store.admin, database_name) as encryption:
        key = encryption.create_data_key("local")
        ciphertext = encryption.encrypt("secret", ALGORITHM, key)
    store.direct.insert_one({"_id": 7, "ssn": ciphertext, "password": ciphertext})
    users = store.orders(auto_encryption_opts=auto_encryption(database_name))
    assert await resend(store, users, {"password": 0}) == {"_id": 7, "ssn": "secret"}
    assert "secret" not in repr(store.log.commands())
