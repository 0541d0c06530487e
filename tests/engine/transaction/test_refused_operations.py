"""Operations that saferetry or the server refuses in a handler's transaction."""

from collections.abc import Awaitable, Callable
from types import SimpleNamespace
from typing import Any

import pytest
from pymongo import WriteConcern
from pymongo.errors import OperationFailure

from saferetry import errors
from tests.support import app_name, fail_command
from tests.support.driving import done
from tests.support.service import Service
from tests.support.sessions import entered


async def in_session(service: Service, client: Any, owner: Any = None, **options: Any) -> None:
    async with entered((owner or client).start_session(**options)) as session:
        await done(client[service.plain_db.name].c.insert_one({}, session=session))


REFUSED_BY_SAFERETRY: dict[str, Callable[[Service], Awaitable[object]]] = {
    "db.command": lambda service: done(service.client.admin.command("ping")),
    "$out": lambda service: done(service.db.full.aggregate([{"$out": "out"}])),
    "$merge": lambda service: done(service.db.full.aggregate([{"$merge": "out"}])),
    "$out of a database": lambda service: done(
        service.db.aggregate([{"$documents": [{}]}, {"$out": "out"}])
    ),
    "$merge of a database": lambda service: done(
        service.db.aggregate([{"$documents": [{}]}, {"$merge": "out"}])
    ),
    "a snapshot session": lambda service: in_session(service, service.client, snapshot=True),
    "another client's session": lambda service: in_session(
        service, service.client, service.api.client(service.proxy.uri())
    ),
    "PyMongo's client with a session": lambda service: in_session(
        service, service.api.plain_client(service.proxy.uri())
    ),
    "a stronger write concern": lambda service: done(
        service.client.start_session().start_transaction(write_concern=WriteConcern(3))
    ),
    "another client": lambda service: done(
        service.api.client(service.proxy.uri())[service.plain_db.name].c.insert_one({})
    ),
    "PyMongo's client": lambda service: done(
        service.api.plain_client(service.proxy.uri())[service.plain_db.name].c.insert_one({})
    ),
}


REFUSED_BY_SERVER: dict[str, Callable[[Service], Awaitable[object]]] = {
    "names": lambda service: done(service.db.list_collection_names()),
    "db.aggregate": lambda service: done(service.db.aggregate([{"$listLocalSessions": {}}])),
    "drop": lambda service: done(service.db.full.drop()),
    "capped": lambda service: done(service.db.capped.insert_one({})),
}


@pytest.mark.parametrize(
    ("operation", "by_saferetry"),
    [(name, name in REFUSED_BY_SAFERETRY) for name in REFUSED_BY_SAFERETRY | REFUSED_BY_SERVER],
)
@pytest.mark.parametrize("is_first", [True, False])
async def test_refused_operation_fails_the_call_even_if_caught(
    service, operation, by_saferetry, is_first
):
    service.plain_db.full.insert_one({"_id": "x", "u": 1})
    service.plain_db.full.create_index("u", unique=True)
    service.plain_db.create_collection("capped", capped=True, size=4096)

    @service.once()
    async def handle(key: str) -> None:
        if not is_first:
            await service.insert("before")
        try:
            await (REFUSED_BY_SAFERETRY | REFUSED_BY_SERVER)[operation](service)
        except Exception:  # noqa: BLE001, S110 - as real handlers do
            pass
        await service.insert("after")

    with pytest.raises((errors.TransactionUsageError, OperationFailure)) as caught:
        await done(handle("k"))
    assert isinstance(caught.value, errors.TransactionUsageError) == by_saferetry
    assert (
        "nothing was committed" if by_saferetry else "before or after the handler"
    ) in caught.value.__notes__[0]
    assert service.stored() == []
    assert service.runs == 1


async def test_clients_whose_host_cannot_be_resolved_are_compared_by_name(service, monkeypatch):
    def unknown_host(*_: object, **__: object) -> None:
        raise OSError

    resolver = SimpleNamespace(getaddrinfo=unknown_host, SOCK_STREAM=None)
    monkeypatch.setattr("saferetry._client.driver.cluster_identity.socket", resolver)
    other = service.api.client(service.proxy.uri(), connect=False)

    @service.once()
    async def handle(key: str) -> None:
        await done(other[service.plain_db.name].c.insert_one({}))

    with pytest.raises(errors.TransactionUsageError, match="another client of the same cluster"):
        await done(handle("k"))
    assert service.stored() == []


async def test_write_of_a_client_whose_cluster_cannot_be_identified_is_not_sent(
    service, admin, monkeypatch
):
    # As if the two clients were connected to different mongos.
    monkeypatch.setattr(
        "saferetry._client.driver.cluster_identity._share_a_server", lambda *_: False
    )
    monkeypatch.setattr("saferetry._client.driver.cluster_identity.may_be_sharded", lambda _: True)
    monkeypatch.setattr("saferetry._client.driver.cluster_identity._probed", {})
    name = app_name()
    other = service.api.client(service.proxy.uri(appName=name))

    @service.once()
    async def handle(key: str) -> None:
        await done(other[service.plain_db.name].c.insert_one({}))

    rejected = fail_command(admin, app_name=name, commands=["find"], times=1, errorCode=2)
    with rejected, pytest.raises(OperationFailure) as caught:
        await done(handle("k"))
    assert (caught.value.code, service.stored()) == (2, [])
