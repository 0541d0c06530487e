"""Neither a success nor a failure is reported on the basis of what a failover could roll back."""

from collections.abc import Iterator

import pytest
from pymongo.errors import PyMongoError

from saferetry import App, Settings
from tests.support import random_name
from tests.support.driving import done
from tests.support.handlers import HandlerError
from tests.support.replica_set import ReplicaSet

pytestmark = [
    pytest.mark.xdist_group("replication_lag"),
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
]


@pytest.fixture(scope="module")
def servers() -> Iterator[ReplicaSet]:
    with ReplicaSet(proxied=False) as replica_set:
        yield replica_set


@pytest.mark.parametrize("repeat", ["writes", "returns", "raises"])
async def test_outcome_is_unknown_until_the_majority_has_the_record(
    api, servers, repeat, monkeypatch
):
    patient = api.client(servers.uri)
    hasty = api.client(servers.uri, saferetry=Settings(handler_retry_ms=200))
    name = random_name("test")
    app = App(name, patient, database=name)
    await done(patient[name].create_collection("payments"))

    @app.once(key="key")
    @api.function
    async def pay(key: str) -> str | None:
        payments = app.client[name].payments
        if repeat != "writes" and await done(payments.find_one({"key": key})):
            if repeat == "raises":
                raise HandlerError
            return None
        await done(payments.insert_one({"key": key}))
        return "paid"

    @app.once(key="key")
    @api.function
    async def check_out(key: str) -> None:
        await done(pay(key))

    await done(pay("first"))
    app.client = hasty
    with servers.stall_replication(), monkeypatch.context() as patch:
        patch.setattr("saferetry._engine.transaction.durability._MAX_WAIT", 0.2)
        for handler in (pay, pay, check_out):
            with pytest.raises(PyMongoError, match="outcome is unknown"):
                await done(handler("k"))
    app.client = patient
    assert await done(pay("k")) == "paid"
    assert await done(patient[name].payments.count_documents({"key": "k"})) == 1
