"""`seek --forget-keys` needs transactions, so it checks the balancing as a worker does."""

import pytest

from tests.support.shop import Shop
from tests.tools.cli.repairs import Stockroom
from tests.tools.cli.shop_commands import cli, text_of

__all__ = ["cli"]


@pytest.fixture
def room(kafka, cluster, admin, database_name, login, cli):
    """Its user has only `readWrite`, and so cannot see that the cluster's balancer is stopped."""
    uri = cluster.uri().replace("//", "//{username}:{password}@".format(**login))
    shop = Shop(kafka, uri, admin, database_name)
    kafka.create_topic(shop.name)
    kafka.create_topic(shop.dead)
    yield Stockroom(shop, cli)
    shop.close()


def test_a_repair_is_refused_while_the_balancer_can_keep_half_of_it(room, cluster, admin):
    room.send("ab")
    room.work()
    namespace = room.shop.db.counters.full_name
    admin.admin.command("shardCollection", namespace, key={"_id": 1})

    output = text_of(room.seek("--from", 1, "--forget-keys", "--yes"))
    is_unsafe = admin.server_info()["versionArray"][0] == 8
    assert (f'sh.disableBalancing("{namespace}")' in output) == is_unsafe
    assert room.keys == (["a", "b"] if is_unsafe else ["a"])
    cluster.disable_balancing(namespace)
    room.forget("--from", 1)
    assert room.keys == ["a"]
