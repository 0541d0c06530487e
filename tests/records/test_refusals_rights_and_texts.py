"""What cannot be part of a record, what its user must be allowed to do, and what nobody gets to read."""

from __future__ import annotations

import logging
import secrets
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack
from typing import Any

import gridfs
import pytest
from pymongo import MongoClient
from pymongo.errors import OperationFailure

from saferetry import errors, events
from tests.conftest import RawClient
from tests.records import test_handler_shapes as shapes
from tests.records import test_losses_and_rivals as losses
from tests.records import test_troubles_and_failures as troubles
from tests.support import Mongod, Proxy, fail_command, random_name
from tests.support.driving import Api, done
from tests.support.recording import Records


async def entered(stack: AsyncExitStack, context: Any) -> Any:
    """Enter a context of either half."""
    context = await done(context)
    return (
        await stack.enter_async_context(context)
        if hasattr(context, "__aenter__")
        else stack.enter_context(context)
    )


def in_own_session(way: str) -> Callable[[Records], Awaitable[object]]:
    async def operation(records: Records) -> None:
        async with AsyncExitStack() as stack:
            session = await entered(stack, records.client.start_session())
            if way:
                await entered(stack, getattr(session, way)())
            await done(records.db.c.insert_one({}, session=None if way == "bind" else session))

    return operation


OURS: dict[str, Callable[[Records], Awaitable[object]]] = {
    "db.command": lambda records: done(records.client.admin.command("ping")),
    "$out": lambda records: done(records.db.full.aggregate([{"$out": "out"}])),
    "$merge": lambda records: done(records.db.full.aggregate([{"$merge": "out"}])),
    "a session": in_own_session(""),
    "a transaction": in_own_session("start_transaction"),
    "a bound session": in_own_session("bind"),
    "another client": lambda records: done(
        records.api.client(records.proxy.uri())[records.real.name].c.insert_one({})
    ),
    "PyMongo's client": lambda records: done(
        records.api.plain_client(records.proxy.uri())[records.real.name].c.insert_one({})
    ),
}
THE_SERVERS: dict[str, Callable[[Records], Awaitable[object]]] = {
    "names": lambda records: done(records.db.list_collection_names()),
    "drop": lambda records: done(records.db.full.drop()),
    "estimated_document_count": lambda records: done(records.db.full.estimated_document_count()),
    "capped": lambda records: done(records.db.capped.insert_one({})),
}


@pytest.mark.parametrize(
    ("operation", "is_ours"), [(name, name in OURS) for name in OURS | THE_SERVERS]
)
@pytest.mark.parametrize("is_first", [True, False])
async def test_what_cannot_be_part_of_a_record_ends_it_even_if_its_error_is_caught(
    records: Records, operation: str, is_ours: bool, is_first: bool
) -> None:
    records.real.full.insert_one({"_id": "x", "u": 1})
    records.real.full.create_index("u", unique=True)
    records.real.create_collection("capped", capped=True, size=4096)

    @records.once()
    async def handle(key: str) -> None:
        if not is_first:
            await records.insert("before")
        try:
            await (OURS | THE_SERVERS)[operation](records)
        except Exception:  # noqa: BLE001, S110 - what people write
            pass
        await records.insert("after")

    with pytest.raises((errors.RefusedInRecordError, OperationFailure)) as caught:
        await done(handle("k"))
    assert isinstance(caught.value, errors.RefusedInRecordError) == is_ours
    assert (
        "nothing was committed" if is_ours else "before or after the record"
    ) in caught.value.__notes__[0]
    assert records.found() == []
    assert records.runs == 1


async def test_an_index_that_cannot_be_made_now_is_no_failure(records: Records) -> None:
    @records.once()
    async def handle(key: str) -> None:
        try:
            await done(records.db.c.create_index(key))
        except OperationFailure as exc:
            raise RuntimeError from exc  # as ODMs do
        await records.insert(key)

    await done(handle("first"))
    with fail_command(
        records.real.client,
        app_name=records.app.name,
        commands=["createIndexes"],
        times=1,
        errorCode=365,
    ):
        await done(handle("k"))
    assert records.found() == ["first", "k"]


@pytest.mark.parametrize("is_first", [True, False])
async def test_indexes_and_lists_are_made_beside_a_record_and_stay(
    records: Records, is_first: bool
) -> None:
    """An ODM makes a model's indexes at first use, and never again in this process."""

    @records.once()
    async def handle(key: str) -> None:
        if not is_first:
            await records.insert("before")
        await done(records.db.c.create_index("x", unique=True))
        kind: Any = gridfs.AsyncGridFS if records.api.is_async else gridfs.GridFS
        await done(
            kind(records.db).put(b"text", _id=key)
        )  # it makes its indexes with the first file
        await records.insert("after", x=key)
        if key == "bad":
            raise ValueError

    with pytest.raises(ValueError):  # noqa: PT011 - the handler's
        await done(handle("bad"))
    assert "x_1" in records.real.c.index_information()
    assert records.found() == records.found(collection="fs.files") == []
    await done(handle("good"))
    assert records.runs == 2
    assert records.found() == ["after"] + ["before"] * (not is_first)
    assert gridfs.GridFS(records.real).get("good").read() == b"text"


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Iterator[RawClient]:
    """A client that may do everything on a replica set that asks for a password."""
    key_file = tmp_path_factory.mktemp("auth") / "key"
    key_file.write_text(secrets.token_hex(32))
    key_file.chmod(0o600)
    with Mongod(extra_args=["--auth", "--keyFile", str(key_file)]) as server:
        with MongoClient[dict[str, Any]](server.uri) as client:
            client.admin.command("createUser", "root", pwd="root", roles=["root"])
        with MongoClient[dict[str, Any]](server.uri, username="root", password="root") as client:
            yield client


@pytest.mark.usefixtures("handlers_run_again")
@pytest.mark.parametrize(
    "promise",
    [
        losses.test_whichever_reply_is_lost_each_write_takes_effect_once,
        shapes.test_consumers_that_use_up_messages_and_meet_in_one_document_lose_none,
        troubles.test_a_failure_is_dealt_with_in_place_of_the_handler_and_remembered,
    ],
)
async def test_who_may_read_and_write_one_database_gets_every_promise(
    api: Api,
    root: RawClient,
    proxy: Callable[..., Proxy],
    promise: Callable[[Records], Awaitable[None]],
) -> None:
    database, (_, port) = random_name("test"), root.address or ("", 0)
    root[database].command("createUser", "user", pwd="pwd", roles=["readWrite"])
    login = {"username": "user", "password": "pwd", "authSource": database}
    await promise(Records(api, proxy(target_port=port), root, database, **login))
    root[database].command("dropUser", "user")
    root.drop_database(database)


@pytest.mark.usefixtures("handlers_run_again")
async def test_no_text_of_ours_holds_what_users_store(
    records: Records, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.DEBUG, "saferetry")
    secret, unknown_to_bson = "planted", object()
    texts: list[object] = []
    stop = events.listen(texts.append)

    @records.once(same=("document", "trouble"))
    async def handle(key: object, document: object, trouble: str) -> object:
        await records.insert(f"{secret}, first, {trouble}", document=document)
        await records.insert(f"{secret}, second, {trouble}")
        if trouble == "refused":
            await done(records.db.command({"find": secret}))
        if trouble == "drop":
            with pytest.raises(OperationFailure):
                await done(records.db[secret].drop())
        return {secret: unknown_to_bson} if trouble == "result" else secret

    records.proxy.arm(b"second")
    await done(handle(secret, secret, ""))
    wrong = [
        (f"{secret}, 2", secret, "refused"),
        (f"{secret}, 2", secret, "result"),
        (secret, f"{secret}, 2", ""),
        (secret, {secret: unknown_to_bson}, ""),
        ([secret], secret, ""),
    ]
    for arguments in wrong:
        with pytest.raises((errors.SafeRetryError, TypeError)) as caught:
            await done(handle(*arguments))
        texts += [str(caught.value), *getattr(caught.value, "__notes__", [])]
    with pytest.raises(
        OperationFailure
    ) as caught_by_server:  # its text is the driver's; the note is ours
        await done(handle(f"{secret}, 3", secret, "drop"))
    texts += caught_by_server.value.__notes__
    stop()
    comments = {command.get("comment") for command in records.log.commands("insert")}
    assert len(texts) >= 10
    assert comments
    assert None not in comments
    assert secret not in f"{texts} {caplog.text} {comments}"
