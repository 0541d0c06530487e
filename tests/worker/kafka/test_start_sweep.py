"""Fails each token request and each connection of a worker's start in turn, with real timeouts.

The start lasts until the worker has consumed, sent a dead letter and relayed a message. A sweep
ends with the first run that does all that before its fault is due.

Each request fails once, during an outage, and by a late or missing answer. The worker must stay
live throughout.
"""

import time
from contextlib import closing
from itertools import count

import pytest

from tests.support import PATIENCE, eventually
from tests.support.secure_broker import SecureBroker
from tests.support.tcp_proxy import TcpProxy
from tests.tools.cli.project import get, project

__all__ = ["project"]

pytestmark = [pytest.mark.apache_kafka, pytest.mark.whole_table, pytest.mark.timeout(1200)]

OUTAGE = 12  # seconds; longer than a client waits for its first token, or for a request
CLIENTS = 6  # two for metadata, the dead letters', the group's, and two of the relay
RESOURCES = ("TOPIC", "GROUP", "TRANSACTIONAL_ID")  # whose names begin with "shop" or "saferetry"

SERVICE = """
    import sys, time

    sys.path.append({root!r})
    from tests.support.tokens import with_tokens

    fault, down_until = {fault!r}, 0

    def on_request(number):
        global down_until
        if number == {number}:
            print("the fault is due", flush=True)
            if fault == "slow":
                time.sleep({outage})
            if fault == "outage":
                down_until = time.monotonic() + {outage}
        if number == {number} or time.monotonic() < down_until:
            raise ConnectionError

    kafka = with_tokens({login!r}, on_request)
    app = App({shop.name!r}, MongoClient({uri!r}), database={shop.db.name!r})

    @app.topic({shop.name!r}, dead_letters={shop.dead!r})
    def add(message):
        app.client[{shop.db.name!r}].effects.insert_one({{"value": int(message.value())}})
        app.publish("{shop.name}.out", "added")
"""


@pytest.fixture(scope="module")
def proxy():
    with closing(TcpProxy()) as opened:
        yield opened


@pytest.fixture(scope="module")
def kafka(tmp_path_factory, proxy):
    with SecureBroker(tmp_path_factory.mktemp("tls"), proxy=proxy.address) as broker:
        proxy.target = broker.secure_address
        yield broker


@pytest.fixture
def run_worker(kafka, open_shop, project, mongod, pytestconfig, capsys):
    """Starts a new app, checks that it stays live and does its work, and returns its log."""
    login = kafka.create_user([("ALL", kind, "s*") for kind in RESOURCES])

    def run(label, token_fault=None, number=0):
        shop = open_shop()
        shop.db.effects.delete_many({})
        kafka.create_topic(f"{shop.name}.out")
        shop.produce(["malformed", 1])
        source = SERVICE.format(
            root=str(pytestconfig.rootpath),
            fault=token_fault,
            number=number,
            outage=OUTAGE,
            login=login,
            shop=shop,
            uri=mongod.uri,
        )
        module = project.module(source)
        command = "run", f"{module}:app", "--kafka", f"{module}:kafka", "--http", "127.0.0.1:0"
        started = time.monotonic()
        with project.worker(*command) as worker:
            port = worker.port()

            def has_worked():
                assert get(port, "/livez")[0] == 200
                is_done = shop.effects and not shop.db.saferetry_outbox.find_one()
                return is_done and get(port, "/readyz")[0] == 200

            try:
                eventually(has_worked, 2 * PATIENCE, interval=0.2)
            except (AssertionError, OSError) as exc:
                pytest.fail(f"{label}: {exc}\n{worker.log}")
        with capsys.disabled():
            print(f"{label}: at work after {time.monotonic() - started:.0f} s")
        assert shop.effects == [1]
        assert [letter.value() for letter in shop.all_dead_letters()] == [b"malformed"]
        return worker.log

    return run


@pytest.mark.parametrize("fault", ["once", "outage", "slow"])
def test_each_token_request_fails_in_turn(run_worker, fault):
    for number in count(1):
        log = run_worker(f"token {number}, {fault}", fault, number)
        if "the fault is due" not in log:
            break
        assert "no token for Kafka" in log
    assert number > CLIENTS


def failing_connection(fault, due):
    down_until = 0

    def decide(number):
        nonlocal down_until
        if fault != "outage":
            return fault if number == due else None
        if number == due:
            down_until = time.monotonic() + OUTAGE
        return "close" if time.monotonic() < down_until else None

    return decide


@pytest.mark.parametrize("fault", ["close", "outage", "ignore"])
def test_each_connection_fails_in_turn(run_worker, proxy, monkeypatch, fault):
    for number in count(1):
        due = proxy.connections + number
        monkeypatch.setattr(proxy, "fault", failing_connection(fault, due))
        run_worker(f"connection {number}, {fault}")
        if proxy.connections < due:
            break
    assert number > CLIENTS
