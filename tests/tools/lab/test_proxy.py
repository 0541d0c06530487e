"""The proxy injects exactly the requested faults, which the retry tests depend on."""

import threading
from contextlib import nullcontext

import pymongo
import pytest
from pymongo import MongoClient
from pymongo.errors import AutoReconnect, NetworkTimeout

from tests.support import PATIENCE, CommandLog, Fault, Mongod, Proxy, eventually
from tests.support.timeouts import short_socket_timeout

pytestmark = pytest.mark.extended


def connect(proxy, log=None, **options):
    return MongoClient(proxy.uri(), event_listeners=[log] if log else [], **options)


@pytest.mark.parametrize(
    ("mode", "times", "error", "n"),
    [
        ("close", 0, None, 1),
        ("close", 1, None, 1),  # hidden by the driver's retry
        ("close", 2, AutoReconnect, 1),
        ("drop_reply", 2, NetworkTimeout, 1),
        ("cut", 2, AutoReconnect, 0),
        ("delay", 1, None, 1),
        ("delay_reply", 1, None, 1),
    ],
)
def test_per_command_fault_modes(proxy, admin, database_name, mode, times, error, n):
    admin[database_name].c.insert_one({"_id": 1, "n": 0})
    network = proxy(b"$inc", mode, times, command="update", delay=PATIENCE)
    log = CommandLog()
    with (
        connect(network, log) as client,
        short_socket_timeout("update", times=0 if mode in ("close", "cut") else times),
        pytest.raises(error) if error else nullcontext(),
    ):
        client[database_name].c.update_one({"_id": 1}, {"$inc": {"n": 1}})
    assert log.sends("update") == (2 if times else 1)
    eventually(lambda: network.hits == times)
    assert admin[database_name].c.find_one() == {"_id": 1, "n": n}


def test_delayed_command_executes_after_the_client_disconnects(proxy, admin, database_name):
    release = threading.Event()
    slow = proxy(command="insert", mode="delay", times=1, on_hit=lambda: release.wait(PATIENCE))
    with (
        connect(slow, retryWrites=False) as client,
        short_socket_timeout("insert"),
        pytest.raises(NetworkTimeout),
    ):
        client[database_name].c.insert_one({})
    assert admin[database_name].c.count_documents({}) == 0
    release.set()
    assert eventually(lambda: admin[database_name].c.count_documents({})) == 1


def test_commands_are_selected_by_name_content_and_position(proxy, admin, database_name):
    lossy = proxy(b"paid", command="insert", times=2, skip=1, every=3)
    lost = []
    with connect(lossy, appName="paid", retryWrites=False) as client:
        client[database_name].insert.update_one({}, {"$set": {"insert": "paid"}})
        client[database_name].c.insert_one({"state": "open"})
        for number in range(1, 11):
            try:
                client[database_name].c.insert_one({"state": "paid"})
            except AutoReconnect:
                lost.append(number)
    assert lost == [4, 7]
    assert lossy.hits == 2
    assert admin[database_name].c.count_documents({}) == 11


def test_script_chooses_the_fault_for_each_command(proxy, admin, database_name):
    scripted = proxy()
    scripted.follow(
        lambda command, frame: Fault("close") if command == "insert" and b"lost" in frame else None
    )
    with connect(scripted, retryWrites=False) as client:
        client[database_name].c.insert_one({"how": "kept"})
        with pytest.raises(AutoReconnect):
            client[database_name].c.insert_one({"how": "lost"})
    assert scripted.hits == 1
    assert admin[database_name].c.count_documents({}) == 2


@pytest.mark.server
def test_on_hit_can_restart_the_server_before_the_client_retries(log):
    with (
        Mongod() as mongod,
        Proxy(mongod.port) as lossy,
        connect(lossy, log, w="majority") as client,
    ):
        client.shop.stock.insert_one({"_id": 1, "n": 0})
        lossy.arm(command="update", on_hit=mongod.restart)
        client.shop.stock.update_one({"_id": 1}, {"$inc": {"n": 1}})
        assert log.sends("update") == 2
        assert client.shop.stock.find_one() == {"_id": 1, "n": 1}


@pytest.mark.parametrize("mode", ["silent", "refuse_hello", "refuse_new"])
def test_new_clients_connect_only_after_recovery_from_an_outage(proxy, mode):
    network = proxy()
    with connect(network) as connected_client:
        connected_client.admin.command("ping")
        network.arm(mode=mode)
        if mode == "silent":
            with short_socket_timeout("ping"), pytest.raises(NetworkTimeout):
                connected_client.admin.command("ping")
        else:
            connected_client.admin.command("ping")
        with connect(network) as new_client:
            with pymongo.timeout(1), pytest.raises(AutoReconnect):
                new_client.admin.command("ping")
            network.recover()
            assert new_client.admin.command("ping")["ok"] == 1
