"""`may_have_been_applied` is False only for a call that has changed nothing."""

import asyncio
import copy
import io
import pickle
from contextlib import suppress
from functools import partial
from typing import ClassVar

import gridfs
import mongoengine
import pymongo
import pytest
from pymongo import InsertOne, WriteConcern
from pymongo.errors import (
    AutoReconnect,
    BulkWriteError,
    DuplicateKeyError,
    EncryptionError,
    InvalidOperation,
    NetworkTimeout,
    OperationFailure,
    PyMongoError,
    ServerSelectionTimeoutError,
    WriteConcernError,
)

import saferetry
from saferetry._base.proof import record_outcome
from saferetry.errors import RetryRefusedError, may_have_been_applied
from tests.support import PATIENCE, CommandLog, eventually, hold_updates, random_name
from tests.support.driving import done
from tests.support.encryption import ALGORITHM, auto_encryption, client_encryption
from tests.support.service import async_only, sync_only
from tests.support.timeouts import short_socket_timeout

INCREMENT = {"$inc": {"n": 1}}
UNACKNOWLEDGED = WriteConcern(w=0)
ADD_ONE = [{"$set": {"n": {"$add": ["$n", 1]}}}]


def merge_into(collection):
    return {"$merge": {"into": {"db": "shop", "coll": collection.name}, "whenMatched": ADD_ONE}}


# Each adds 1 to the first document.
WRITES = {
    "update_one": lambda c, **session: c.update_one({"_id": 0}, INCREMENT, **session),
    "update_many": lambda c, **session: c.update_many({"_id": 0}, INCREMENT, **session),
    "bulk_write": lambda c, **session: c.bulk_write(
        [pymongo.UpdateOne({"_id": 0}, INCREMENT)], **session
    ),
    "command": lambda c, **session: c.database.command(
        "update", c.name, updates=[{"q": {"_id": 0}, "u": INCREMENT}], **session
    ),
    "$merge": lambda c, **session: c.aggregate([{"$match": {"_id": 0}}, merge_into(c)], **session),
    "$merge of a database": lambda c, **session: c.database.client.admin.aggregate(
        [{"$currentOp": {}}, {"$limit": 1}, {"$replaceWith": {"_id": 0}}, merge_into(c)], **session
    ),
}
OTHER_CALLS = {
    "find_one": lambda c: c.find_one(),
    "create_collection": lambda c: c.database.create_collection("never"),
    "drop": lambda c: c.drop(),
    "w=0": lambda c: c.with_options(write_concern=UNACKNOWLEDGED).insert_one({}),
    "bulk with w=0": lambda c: c.with_options(write_concern=UNACKNOWLEDGED).insert_many([{}]),
}


async def error_of(call, kind=PyMongoError):
    with pytest.raises(kind) as caught:
        await done(call())
    return caught.value


def says_nothing_was_sent(error):
    return any("so nothing was sent" in note for note in getattr(error, "__notes__", ()))


def unreachable(store, **options):
    store.proxy.arm(mode="refuse_new")
    return store.orders(serverSelectionTimeoutMS=1, **options)


@pytest.fixture
def absent(api, proxy):
    """A collection on a server that cannot be reached."""
    client = api.client(proxy(mode="refuse_new").uri(), serverSelectionTimeoutMS=1)
    return client.shop.absent


class Outage(CommandLog):
    """Begins once a command of this name has succeeded."""

    def __init__(self, command):
        super().__init__()
        self._command = command
        self.has_begun = False

    def succeeded(self, event):
        self.has_begun |= event.command_name == self._command


def database_with_outage(store, database_name, *, after):
    """Return a database whose client finds no server from exactly that point on."""
    outage = Outage(after)
    client = store.api.client(store.proxy.uri(), outage, saferetry=saferetry.Settings(retry_ms=0))
    select = client._select_server

    def select_unless_down(*args, **kwargs):
        if outage.has_begun:
            raise ServerSelectionTimeoutError("no server")
        return select(*args, **kwargs)

    client._select_server = select_unless_down
    return client[database_name]


@pytest.mark.deadline_may_pass_first
@pytest.mark.both_runners
@pytest.mark.parametrize("options", [{}, {"timeoutMS": 20}], ids=["defaults", "timeoutMS"])
async def test_call_that_finds_no_server_was_not_applied(store, options):
    orders = unreachable(store, **options)
    session = orders.database.client.start_session()
    calls = WRITES | OTHER_CALLS
    calls |= {f"{name} in a session": partial(WRITES[name], session=session) for name in WRITES}
    errors = {name: await error_of(partial(call, orders)) for name, call in calls.items()}
    assert [name for name, error in errors.items() if may_have_been_applied(error)] == []
    assert {type(error) for error in errors.values()} == {ServerSelectionTimeoutError}
    assert says_nothing_was_sent(errors["update_one"])


@pytest.mark.parametrize("has_session", [False, True], ids=["implicit", "explicit"])
@pytest.mark.parametrize("write", WRITES.values(), ids=WRITES)
async def test_write_whose_reply_is_lost_may_have_been_applied(store, write, has_session):
    orders = store.orders(retry_ms=0)
    session = {"session": orders.database.client.start_session()} if has_session else {}
    store.lose_replies("update", "aggregate")
    error = await error_of(partial(write, orders, **session))
    assert store.values() == [1, 0, 0]
    assert may_have_been_applied(error)
    assert not says_nothing_was_sent(error)


@pytest.mark.deadline_may_pass_first
@pytest.mark.parametrize("retry_ms", [0, 100])
async def test_outage_after_a_lost_reply_proves_nothing(store, retry_ms):
    orders = store.orders(retry_ms=retry_ms, serverSelectionTimeoutMS=100)
    with pymongo.timeout(PATIENCE):
        await done(orders.find_one())

    def go_down():
        store.proxy.arm(mode="refuse_new")
        for link in store.proxy._open_links():
            link.shutdown()

    store.proxy.arm(command="update", on_hit=go_down)
    error = await error_of(partial(WRITES["update_one"], orders))
    assert store.values() == [1, 0, 0]
    assert may_have_been_applied(error)
    store.proxy.recover()


async def test_errors_of_the_server_prove_nothing_about_a_write(store):
    orders = store.orders(retry_ms=0)
    assert may_have_been_applied(
        await error_of(partial(orders.insert_one, {"_id": 0}), DuplicateKeyError)
    )
    assert may_have_been_applied(
        await error_of(partial(orders.insert_many, [{"_id": 5}, {"_id": 0}]), BulkWriteError)
    )
    with store.fail("update", writeConcernError={"code": 64, "errmsg": "timed out"}):
        error = await error_of(partial(WRITES["update_one"], orders), WriteConcernError)
    assert may_have_been_applied(error)


async def test_bulk_write_that_has_begun_may_have_been_applied(store):
    requests = [InsertOne({"_id": 5, "n": 5}), pymongo.UpdateOne({"_id": 0}, INCREMENT)]
    labels = ["SystemOverloadedError", "RetryableError", "NoWritesPerformed"]
    with store.fail("update", errorCode=462, errorLabels=labels):
        error = await error_of(partial(store.orders(maxAdaptiveRetries=0).bulk_write, requests))
    assert store.values() == [0, 0, 0, 5]
    assert may_have_been_applied(error)


async def test_reads_were_not_applied(store):
    orders = store.orders(retry_ms=0)
    session = orders.database.client.start_session()
    with store.fail("find", "distinct", closeConnection=True):
        assert not may_have_been_applied(await error_of(orders.find_one))
        assert not may_have_been_applied(
            await error_of(partial(orders.distinct, "n", session=session))
        )


async def test_later_fetch_has_no_proof_because_its_repeat_returns_nothing(store):
    orders = store.orders(retry_ms=0)
    for cursor in (orders.find(batch_size=1), await done(orders.aggregate([], batchSize=1))):
        with store.fail("getMore", closeConnection=True):
            assert may_have_been_applied(await error_of(cursor.to_list))
        assert await done(cursor.to_list()) == []


async def test_failed_first_fetch_needs_a_new_query(store):
    orders = store.orders(retry_ms=0)
    cursor = orders.find()
    with store.fail("find", closeConnection=True):
        assert not may_have_been_applied(await error_of(cursor.to_list))
    assert await done(cursor.to_list()) == []
    assert len(await done(orders.find().to_list())) == 3


@pytest.mark.deadline_may_pass_first
async def test_repeat_with_a_used_iterator_raises(store, absent):
    documents = ({"n": number} for number in range(3))
    assert not may_have_been_applied(await error_of(partial(absent.insert_many, documents)))
    await error_of(partial(store.orders().insert_many, documents), InvalidOperation)
    await error_of(partial(absent.bulk_write, iter([InsertOne({})])), TypeError)


async def test_fetch_that_runs_a_merge_may_have_been_applied(store):
    orders = store.orders()
    pipeline = [{"$match": {"_id": 0}}, merge_into(orders)]
    cursor = await done(orders.aggregate(pipeline, cursor={"batchSize": 0}))
    assert store.values() == [0, 0, 0]
    store.lose_replies("getMore")
    error = await error_of(cursor.to_list)
    assert store.values() == [1, 0, 0]
    assert may_have_been_applied(error)


async def test_refused_repeat_may_have_been_applied(store):
    write = partial(store.orders().update_many, {}, INCREMENT)
    store.lose_replies("update", times=1)
    await error_of(write, AutoReconnect)
    assert may_have_been_applied(await error_of(write, RetryRefusedError))


@sync_only
async def test_repeat_that_has_waited_in_vain_may_have_been_applied(store):
    orders = store.orders()
    write = partial(orders.update_many, {}, {"$set": {"n": 1}})
    with hold_updates(store.admin, store.direct.full_name):
        with short_socket_timeout("update"):
            await error_of(write, NetworkTimeout)
        eventually(store.running)
        with pymongo.timeout(0.3):
            assert may_have_been_applied(await error_of(write))


@pytest.mark.both_runners
async def test_upload_and_delete_of_gridfs_may_have_been_applied(store, database_name):
    bucket_class = gridfs.AsyncGridFSBucket if store.api.is_async else gridfs.GridFSBucket
    stored = store.admin[database_name].fs
    bucket = bucket_class(database_with_outage(store, database_name, after="insert"))
    error = await error_of(partial(bucket.upload_from_stream, "name", b"text"))
    assert (stored.chunks.count_documents({}), stored.files.count_documents({})) == (1, 0)
    assert may_have_been_applied(error)
    assert not says_nothing_was_sent(error)

    source = io.BytesIO(b"text")
    error = await error_of(partial(bucket.upload_from_stream, "name", source))
    assert source.read() == b""  # so that a repeat would store an empty file
    assert may_have_been_applied(error)

    file_id = gridfs.GridFSBucket(stored.database).upload_from_stream("name", b"text")
    bucket = bucket_class(database_with_outage(store, database_name, after="delete"))
    error = await error_of(partial(bucket.delete, file_id))
    assert stored.files.count_documents({}) == 0
    assert may_have_been_applied(error)


@pytest.mark.both_runners
async def test_download_of_gridfs_has_no_proof(store, database_name):
    bucket_class = gridfs.AsyncGridFSBucket if store.api.is_async else gridfs.GridFSBucket
    file_id = gridfs.GridFSBucket(store.admin[database_name]).upload_from_stream("name", b"text")
    bucket = bucket_class(database_with_outage(store, database_name, after="find"))
    download = partial(bucket.download_to_stream, file_id, io.BytesIO())
    assert may_have_been_applied(await error_of(download))


@sync_only
async def test_write_that_an_odm_reads_back_may_have_been_applied(store, database_name):
    class Visit(mongoengine.Document):
        meta: ClassVar = {"db_alias": database_name, "auto_create_index": False}

    client = database_with_outage(store, database_name, after="insert").client
    mongoengine.connect(
        database_name,
        alias=database_name,
        mongo_client_class=lambda **_: client,
        uuidRepresentation="standard",
    )
    try:
        error = await error_of(partial(Visit.objects.insert, Visit()))
    finally:
        mongoengine.disconnect(database_name)
    assert store.admin[database_name].visit.count_documents({}) == 1
    assert may_have_been_applied(error)


@pytest.mark.deadline_may_pass_first
async def test_cause_of_an_applied_writes_error_has_no_proof(store, absent, database_name):
    encryption = client_encryption(store.admin, database_name)
    secret = encryption.encrypt("text", ALGORITHM, encryption.create_data_key("local"))
    store.direct.update_one({"_id": 0}, {"$set": {"secret": secret}})
    options = auto_encryption(database_name, key_vault_client=absent.database.client)
    write = partial(store.orders(auto_encryption_opts=options).find_one_and_update, {"_id": 0})
    error = await error_of(partial(write, INCREMENT), EncryptionError)
    assert store.values() == [1, 0, 0]
    assert isinstance(error.cause, ServerSelectionTimeoutError)
    assert may_have_been_applied(error.cause)
    assert not says_nothing_was_sent(error.cause)


async def test_drop_of_an_encrypted_collection_may_have_been_applied(store, database_name):
    stored = store.admin[database_name]
    stored.create_collection("enxcol_.people.esc")
    database = database_with_outage(store, database_name, after="drop")
    drop = partial(database.drop_collection, "people", encrypted_fields={"fields": []})
    error = await error_of(drop)
    assert stored.list_collection_names() == []
    assert may_have_been_applied(error)


async def test_second_commit_that_finds_no_server_may_have_been_applied(store):
    orders = database_with_outage(store, "shop", after="commitTransaction")[store.name]
    session = orders.database.client.start_session()
    await done(session.start_transaction())
    await done(WRITES["update_one"](orders, session=session))
    await done(session.commit_transaction())
    error = await error_of(session.commit_transaction, ServerSelectionTimeoutError)
    assert store.values() == [1, 0, 0]
    assert may_have_been_applied(error)


@pytest.mark.deadline_may_pass_first
async def test_first_statement_of_a_transaction_that_finds_no_server_was_not_applied(store):
    orders = unreachable(store)
    session = orders.database.client.start_session()
    await done(session.start_transaction())
    error = await error_of(partial(WRITES["update_one"], orders, session=session))
    assert not may_have_been_applied(error)
    assert error.has_error_label("TransientTransactionError")


@pytest.mark.deadline_may_pass_first
@pytest.mark.both_runners
async def test_error_that_leaves_with_transaction_may_have_been_applied(store, absent):
    orders = store.orders()

    async def forgets_its_session(session):
        await done(WRITES["update_one"](orders))
        await done(absent.insert_one({}))

    session = orders.database.client.start_session()
    error = await error_of(
        partial(session.with_transaction, store.api.function(forgets_its_session))
    )
    assert store.values() == [1, 0, 0]
    assert may_have_been_applied(error)
    assert not says_nothing_was_sent(error)


def new_app(client, database_name):
    return saferetry.App(random_name("app"), client, database=database_name)


@pytest.mark.deadline_may_pass_first
@pytest.mark.both_runners
async def test_handler_that_finds_no_server_may_have_been_applied(store, database_name):
    store.proxy.arm(mode="refuse_new")
    settings = saferetry.Settings(handler_retry_ms=1)
    client = store.api.client(store.proxy.uri(), saferetry=settings, serverSelectionTimeoutMS=1)
    app = new_app(client, database_name)

    @app.once(key="key")
    @store.api.function
    async def pay(key): ...

    assert may_have_been_applied(await error_of(partial(pay, "a"), ServerSelectionTimeoutError))


@pytest.mark.parametrize("place", ["handler", "nested handler", "on_failure", "cause", "group"])
async def test_failed_read_that_leaves_a_handler_may_have_been_applied(store, database_name, place):
    app = new_app(store.client(), database_name)
    orders = app.client.shop[store.name]
    seen = []

    async def read(*_):
        try:
            with saferetry.outside_transaction():
                await done(orders.find_one({"$unknown": 1}))
        except OperationFailure as exc:
            seen.append((exc, may_have_been_applied(exc)))
            if place == "cause":
                raise ValueError from exc
            if place == "group":
                raise ExceptionGroup("reads", [exc]) from None
            raise

    inner = app.once(key=lambda key: key, name="inner")(store.api.function(read))

    async def outer(key):
        if place == "nested handler":
            with suppress(OperationFailure):
                await done(inner(key))
            seen.append(may_have_been_applied(seen[0][0]))
            return
        if place == "on_failure":
            raise ValueError
        await read()

    on_failure = store.api.function(read) if place == "on_failure" else None
    handler = app.once(key="key", on_failure=on_failure)(store.api.function(outer))
    with suppress(OperationFailure, ValueError, ExceptionGroup):
        await done(handler("a"))
    (error, inside), *after_nested_call = seen
    assert not inside
    assert may_have_been_applied(error)
    assert after_nested_call == ([True] if place == "nested handler" else [])


@pytest.mark.deadline_may_pass_first
@sync_only
async def test_copies_of_an_error_give_its_answer(store, absent):
    store.lose_replies("update")
    errors = [
        await error_of(absent.find_one),
        await error_of(partial(WRITES["update_one"], store.orders(retry_ms=0))),
    ]
    for duplicate in (copy.copy, copy.deepcopy, lambda error: pickle.loads(pickle.dumps(error))):  # noqa: S301 - trusted data
        assert [may_have_been_applied(duplicate(error)) for error in errors] == [False, True]


@pytest.mark.deadline_may_pass_first
@sync_only
async def test_errors_of_others_may_have_been_applied(store):
    store.proxy.arm(mode="refuse_new")
    plain = store.plain_orders(serverSelectionTimeoutMS=1)
    assert may_have_been_applied(await error_of(plain.find_one))
    assert may_have_been_applied(ValueError())
    assert may_have_been_applied(KeyboardInterrupt())


@pytest.mark.parametrize("outcomes", [(True, False), (False, True)])
def test_error_of_two_operations_needs_the_proof_of_both(outcomes):
    error = AutoReconnect()
    for has_changed_nothing in outcomes:
        record_outcome(error, has_changed_nothing=has_changed_nothing)
    assert may_have_been_applied(error)


def test_anything_but_an_exception_is_refused():
    with pytest.raises(TypeError, match="takes an exception, not NoneType.*retry_if_exception"):
        may_have_been_applied(None)


@pytest.mark.deadline_may_pass_first
@pytest.mark.both_runners
async def test_clean_up_that_replaces_a_writes_error_has_no_proof(store, absent):
    async def charge(orders):
        try:
            await done(orders.update_many({}, INCREMENT))
        finally:
            await done(absent.delete_one({}))

    orders = store.orders()
    store.proxy.arm(command="update")
    after_lost_reply = await error_of(partial(charge, orders), ServerSelectionTimeoutError)
    after_refusal = await error_of(partial(charge, orders), ServerSelectionTimeoutError)
    for error in (after_lost_reply, after_refusal):
        assert may_have_been_applied(error)
        assert may_have_been_applied(copy.copy(error))
        assert not says_nothing_was_sent(error)
    assert not may_have_been_applied(await error_of(partial(charge, absent)))


@pytest.mark.deadline_may_pass_first
@async_only
@pytest.mark.both_runners
@pytest.mark.parametrize("name", OTHER_CALLS)
async def test_clean_up_that_a_failed_future_ends_has_no_proof(store, absent, name):
    """A timeout of the driver's wait for a server ends it like this."""
    client = absent.database.client
    select = client._select_server
    client._select_server = lambda *args, **kwargs: asyncio.create_task(select(*args, **kwargs))

    async def charge(orders):
        try:
            await orders.update_many({}, INCREMENT)
        finally:
            await OTHER_CALLS[name](absent)

    store.proxy.arm(command="update")
    error = await error_of(partial(charge, store.orders()), ServerSelectionTimeoutError)
    assert may_have_been_applied(copy.copy(error))
    assert not says_nothing_was_sent(error)
    assert not may_have_been_applied(await error_of(partial(charge, absent)))


@pytest.mark.deadline_may_pass_first
@sync_only
async def test_clean_up_in_another_thread_has_no_proof_either(store, absent):
    """Motor runs each call like this, and the errors are chained only once they are awaited."""

    async def charge():
        try:
            await asyncio.to_thread(store.orders().update_many, {}, INCREMENT)
        finally:
            await asyncio.to_thread(absent.delete_one, {})

    store.proxy.arm(command="update")
    assert may_have_been_applied(await error_of(charge, ServerSelectionTimeoutError))


@pytest.mark.deadline_may_pass_first
async def test_call_keeps_its_proof_while_an_unrelated_error_is_handled(absent):
    try:
        raise KeyError
    except KeyError:
        assert not may_have_been_applied(await error_of(absent.find_one))
