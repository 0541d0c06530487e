"""An ODM's update of one document is applied once, although the ODM calls `update_many`."""

import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.suites.rollback.site import on_replica_set
from tests.support import Proxy
from tests.support.rollback import RollbackSet
from tests.support.service import sync_only

pytestmark = [
    on_replica_set,
    sync_only,
    pytest.mark.slow,  # starts a replica set of three, or restarts a server
]
odms = pytest.mark.parametrize(
    "odm", [pytest.param("django", marks=pytest.mark.django_backend), "mongoengine"]
)


@pytest.fixture(scope="module")
def replica_set():
    with RollbackSet(proxied=True) as servers:
        yield servers


@contextmanager
def program(site, odm, uri):
    """Start `odm_program`, and yield a function that lets it make one call, which must succeed."""
    site.db.orders.insert_one({"_id": 1, "n": 0, "log": ["first", "second"]})
    site.servers.catch_up()
    command = [sys.executable, "-P", Path(__file__).with_name("odm_program.py"), odm]
    command += [f"{uri}&w=majority&heartbeatFrequencyMS=500", site.name]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, **pipes, text=True) as process:

        def call(name):
            print(name, file=process.stdin, flush=True)
            assert process.stdout.readline() == "1\n"  # its loop has not seen an error

        try:
            assert process.stdout.readline() == "ready\n"  # a fault's trigger waits only so long
            yield call
        finally:
            process.kill()


@pytest.fixture
def lossy(site, open_proxies):
    return open_proxies.enter_context(Proxy(site.servers.primary.port))


@pytest.mark.django_backend
def test_django_survives_lost_replies(site, lossy):
    with program(site, "django", lossy.uri()) as call:
        for count, name in enumerate(["increment", "increment if", "save"], 1):
            lossy.arm(command="update", times=2)
            call(name)
            assert (lossy.hits, site.values()) == (2, {1: count})


def test_mongoengine_survives_lost_replies(site, lossy):
    with program(site, "mongoengine", lossy.uri()) as call:
        for name, needle in [("increment", b"$inc"), ("move to end", b"$push"), ("push", b"$push")]:
            lossy.arm(needle, times=2)
            call(name)
            assert lossy.hits == 2
    order = site.db.orders.find_one()
    assert (order["n"], order["log"][:-1]) == (1, ["second", "first"])


@odms
def test_update_that_is_rolled_back_is_applied_again(site, odm):
    servers = site.servers
    with program(site, odm, servers.uri) as call:
        servers.lag()
        with site.rollback_when(lambda: servers.admin[site.name].orders.find_one()["n"]):
            call("increment")
    assert servers.admin[site.name].orders.find_one()["n"] == 1


@odms
def test_next_primary_recognizes_the_resend(site, odm):
    servers = site.servers

    def fail_over():
        servers.catch_up()
        return servers.roll_back()

    with program(site, odm, servers.uri) as call:
        proxy = servers.proxies[servers.primary]
        rollbacks = []
        proxy.arm(
            site.name.encode(), command="update", on_hit=lambda: rollbacks.append(fail_over())
        )
        call("increment")
    assert (rollbacks, servers.admin[site.name].orders.find_one()["n"]) == ([False], 1)
