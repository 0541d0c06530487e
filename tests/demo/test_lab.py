"""The lab's own instruments: if these lie, every other test does."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from confluent_kafka import Consumer
from pymongo import MongoClient, WriteConcern
from pymongo.errors import (
    AutoReconnect,
    ExecutionTimeout,
    NetworkTimeout,
    OperationFailure,
    PyMongoError,
)

from tests.support import (
    CommandLog,
    LabError,
    Mode,
    Mongod,
    Proxy,
    Strike,
    app_name,
    eventually,
    fail_command,
    hold_inserts,
    hold_updates,
    running,
    wait_until_idle,
)
from tests.support.broker import Broker
from tests.support.replica_set import ReplicaSet

Client = MongoClient[dict[str, Any]]
ProxyFactory = Callable[..., Proxy]


def client_of(proxy: Proxy, log: CommandLog | None = None, **options: Any) -> Client:
    return Client(
        proxy.uri(), event_listeners=[log] if log else [], serverSelectionTimeoutMS=1500, **options
    )


# mongod


def test_a_mongod_that_ends_at_start_says_why() -> None:
    with (
        pytest.raises(LabError, match="(?s)has ended.*noSuchParameter"),
        Mongod(parameters={"noSuchParameter": 1}),
    ):
        pass


def test_a_mongod_killed_and_restarted_by_a_thread_that_ends_keeps_what_was_acknowledged() -> None:
    with Mongod() as mongod, Client(mongod.uri) as client:
        orders = client.shop.get_collection("orders", write_concern=WriteConcern("majority"))
        orders.insert_many([{} for _ in range(100)])
        mongod.kill()
        thread = threading.Thread(target=mongod.restart)
        thread.start()
        thread.join()
        time.sleep(0.2)  # were the server the thread's, it would be gone now
        assert orders.count_documents({}) == 100


def test_a_paused_mongod_answers_nothing_and_forgets_nothing(
    mongod: Mongod, database_name: str
) -> None:
    with Client(mongod.uri, socketTimeoutMS=300, retryWrites=False) as client:
        client[database_name].c.insert_one({})
        with mongod.pause(), pytest.raises(NetworkTimeout):
            client[database_name].c.insert_one({})
        assert eventually(lambda: client[database_name].c.count_documents({}) == 2)


def test_a_replica_set_goes_on_when_its_primary_steps_down_or_dies() -> None:
    with ReplicaSet() as servers, Client(servers.uri, w="majority") as client:
        first = servers.primary()
        servers.step_down()
        second = servers.primary(whole=True)
        client.shop.orders.insert_one({})
        second.kill()
        third = servers.primary()
        client.shop.orders.insert_one({})
        assert first is not second is not third
        assert servers.proxy_of(third).hits == 0


# proxy


@pytest.mark.parametrize(
    ("mode", "times", "error", "n"),
    [
        ("close", 0, None, 1),
        ("close", 1, None, 1),  # hidden by the driver
        ("close", 2, AutoReconnect, 1),
        ("drop_reply", 2, NetworkTimeout, 1),
        ("cut", 2, AutoReconnect, 0),
        ("delay", 1, None, 1),
        ("delay_reply", 1, None, 1),
    ],
)
def test_each_mode_does_what_it_says(
    proxy: ProxyFactory,
    admin: Client,
    database_name: str,
    mode: Mode,
    times: int,
    error: type[PyMongoError] | None,
    n: int,
) -> None:
    admin[database_name].c.insert_one({"_id": 1, "n": 0})
    network = proxy(b"$inc", mode, times, command="update", delay=0.5)
    log = CommandLog()
    with (
        client_of(network, log, socketTimeoutMS=300) as client,
        pytest.raises(error) if error else nullcontext(),
    ):
        client[database_name].c.update_one({"_id": 1}, {"$inc": {"n": 1}})
    assert (log.sends("update"), network.hits) == (2 if times else 1, times)
    assert admin[database_name].c.find_one() == {"_id": 1, "n": n}


def test_a_delayed_command_takes_place_after_its_client_has_left(
    proxy: ProxyFactory, admin: Client, database_name: str
) -> None:
    slow = proxy(command="insert", mode="delay", times=1, delay=0.8)
    with (
        client_of(slow, socketTimeoutMS=200, retryWrites=False) as client,
        pytest.raises(NetworkTimeout),
    ):
        client[database_name].c.insert_one({})
    assert admin[database_name].c.count_documents({}) == 0
    assert eventually(lambda: admin[database_name].c.count_documents({})) == 1


def test_what_is_hit_is_chosen_by_name_needle_and_number(
    proxy: ProxyFactory, admin: Client, database_name: str
) -> None:
    lossy = proxy(b"paid", command="insert", times=2, skip=1, every=3)
    lost = []
    with client_of(lossy, appName="paid", retryWrites=False) as client:
        client[database_name].insert.update_one({}, {"$set": {"insert": "paid"}})
        client[database_name].c.insert_one({"state": "open"})
        for number in range(1, 11):
            try:
                client[database_name].c.insert_one({"state": "paid"})
            except AutoReconnect:
                lost.append(number)
    assert (lost, lossy.hits, admin[database_name].c.count_documents({})) == ([4, 7], 2, 11)


def test_a_script_decides_about_each_command(
    proxy: ProxyFactory, admin: Client, database_name: str
) -> None:
    scripted = proxy()
    scripted.follow(
        lambda command, frame: Strike("close") if command == "insert" and b"lost" in frame else None
    )
    with client_of(scripted, retryWrites=False) as client:
        client[database_name].c.insert_one({"how": "kept"})
        with pytest.raises(AutoReconnect):
            client[database_name].c.insert_one({"how": "lost"})
    assert (scripted.hits, admin[database_name].c.count_documents({})) == (1, 2)


def test_the_server_can_be_killed_and_restarted_before_the_client_hears_of_it(
    log: CommandLog,
) -> None:
    with (
        Mongod() as mongod,
        Proxy(mongod.port) as lossy,
        client_of(lossy, log, w="majority") as client,
    ):
        client.shop.stock.insert_one({"_id": 1, "n": 0})
        lossy.arm(command="update", on_hit=mongod.restart)
        client.shop.stock.update_one({"_id": 1}, {"$inc": {"n": 1}})
        assert (log.sends("update"), client.shop.stock.find_one()) == (2, {"_id": 1, "n": 1})


@pytest.mark.parametrize("mode", ["silent", "refuse_hello", "refuse_new"])
def test_a_network_that_lets_nobody_in_recovers(proxy: ProxyFactory, mode: Mode) -> None:
    network = proxy()
    with client_of(network, socketTimeoutMS=300, connectTimeoutMS=300) as old:
        old.admin.command("ping")
        network.arm(mode=mode)
        if mode == "silent":
            with pytest.raises(NetworkTimeout):
                old.admin.command("ping")
        else:
            old.admin.command("ping")
        with client_of(network, connectTimeoutMS=300) as newcomer:
            with pytest.raises(AutoReconnect):
                newcomer.admin.command("ping")
            network.recover()
            assert newcomer.admin.command("ping")["ok"] == 1


# what a server does


def test_a_command_fails_for_one_appname_until_the_context_ends(
    mongod: Mongod, admin: Client, database_name: str
) -> None:
    name = app_name()
    with Client(mongod.uri, appName=name) as client:
        with (
            fail_command(admin, app_name=name, commands=["insert"], errorCode=2),
            pytest.raises(OperationFailure),
        ):
            admin[database_name].c.insert_one({})
            client[database_name].c.insert_one({})
        client[database_name].c.insert_one({})
    assert admin[database_name].c.count_documents({}) == 2


def test_held_inserts_are_seen_at_work_and_their_resends_waiting(
    mongod: Mongod, admin: Client, database_name: str
) -> None:
    name = app_name()
    with Client(mongod.uri, appName=name, socketTimeoutMS=250) as client:
        with hold_inserts(admin, f"{database_name}.c"):
            for _ in range(2):  # each sent twice by the driver
                with pytest.raises(NetworkTimeout):
                    client[database_name].c.insert_one({})
            assert sorted(operation.in_engine for operation in running(admin, name)) == [
                False,
                False,
                True,
                True,
            ]
            with pytest.raises(TimeoutError, match="insert"):
                wait_until_idle(admin, name, timeout=0.2)
        wait_until_idle(admin, name)
    assert admin[database_name].c.count_documents({}) == 2


def test_an_interruptible_hold_ends_with_its_time_limit(admin: Client, database_name: str) -> None:
    update = {"q": {"_id": 1}, "u": {"$inc": {"n": 1}}, "upsert": True}
    with (
        hold_updates(admin, f"{database_name}.c", interruptible=True),
        pytest.raises(ExecutionTimeout),
    ):
        admin[database_name].command("update", "c", updates=[update], maxTimeMS=100)
    assert admin[database_name].c.count_documents({}) == 0


# Kafka


def test_a_broker_keeps_messages_through_a_pause_and_forgets_them_with_a_restart() -> None:
    with Broker() as kafka:
        kafka.create_topic("orders", 3)
        with kafka.pause():
            pass
        kafka.produce("orders", b"first", key=b"7", partition=2, headers={"from": b"shop"})
        kafka.produce_many("orders", [b"second", b"third"], partition=2)
        options = {"group.id": "shop", "session.timeout.ms": 2000, "heartbeat.interval.ms": 500}
        consumer = Consumer(
            {"bootstrap.servers": kafka.address, "auto.offset.reset": "earliest", **options}
        )
        consumer.subscribe(["orders"])
        messages = [message for message in consumer.consume(3, 10) if not message.error()]
        consumer.close()
        assert [(message.partition(), message.value()) for message in messages] == [
            (2, b"first"),
            (2, b"second"),
            (2, b"third"),
        ]
        assert (messages[0].key(), messages[0].headers()) == (b"7", [("from", b"shop")])
        kafka.restart()
        kafka.create_topic("orders")


# the rule that no test is skipped in silence (tests/conftest.py)


def test_a_skip_fails_the_run(tmp_path: Path) -> None:
    shutil.copy(Path(__file__).parents[1] / "conftest.py", tmp_path)
    (tmp_path / "test_one.py").write_text(
        "import pytest\n\ndef test_one():\n    pytest.skip('no reason')\n"
    )
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-q",
        "-p",
        "no:cacheprovider",
        "-c",
        os.devnull,
        "--rootdir",
        str(tmp_path),
    ]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)}
    run = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
    )
    assert run.returncode == 1, run.stdout + run.stderr
