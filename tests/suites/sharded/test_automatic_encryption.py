"""Bulk writes are resent with automatic encryption as they are without it."""

import pytest

from tests.suites.sharded.writes import ON_B, REQUESTS, slow_first_send
from tests.support import wait_until_idle
from tests.support.driving import done
from tests.support.encryption import auto_encryption


@pytest.fixture
def prices_at(service, shard, login, database_name):
    shard("prices")
    service.plain_db.prices.insert_one({"k": ON_B, "n": 5})

    def connect(uri, **options):
        options["auto_encryption_opts"] = auto_encryption(database_name)
        client = service.api.client(uri, appName=service.app.name, **options, **login)
        return client[database_name].prices

    return connect


async def test_insert_many_survives_lost_replies(service, prices_at, proxy):
    lossy = proxy(command="insert", times=3)
    await done(prices_at(lossy.uri()).insert_many([{"k": 1}, {"k": 102}]))
    assert (lossy.hits, service.plain_db.prices.count_documents({})) == (3, 3)


@pytest.mark.usefixtures("patient_handshakes")
@pytest.mark.parametrize("router", [0, None], ids=["one mongos", "two mongos"])
async def test_resend_waits_for_the_first_send(cluster, service, prices_at, router):
    prices = prices_at(cluster.uri(router=router), socketTimeoutMS=500)
    with slow_first_send(cluster, service, 2_000):
        await done(prices.bulk_write(REQUESTS))
    wait_until_idle(cluster.shard_admins["b"], service.app.name)
    assert service.plain_db.prices.find_one()["n"] == 7
