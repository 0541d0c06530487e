"""Starting, restarting and pausing the temporary mongod."""

import threading
import time

import pytest
from pymongo import MongoClient, WriteConcern
from pymongo.errors import NetworkTimeout

from tests.support import LabError, Mongod, eventually
from tests.support.timeouts import short_socket_timeout

pytestmark = pytest.mark.extended


@pytest.mark.server
def test_startup_failure_includes_the_server_log():
    with (
        pytest.raises(LabError, match="(?s)has exited.*noSuchParameter"),
        Mongod(parameters={"noSuchParameter": 1}),
    ):
        pass


@pytest.mark.server
def test_restart_from_a_short_lived_thread_keeps_acknowledged_writes():
    with Mongod() as mongod, MongoClient(mongod.uri) as client:
        orders = client.shop.get_collection("orders", write_concern=WriteConcern("majority"))
        orders.insert_many([{} for _ in range(100)])
        mongod.kill()
        thread = threading.Thread(target=mongod.restart)
        thread.start()
        thread.join()
        time.sleep(0.2)  # a server tied to the thread's lifetime would have exited by now
        assert orders.count_documents({}) == 100


def journal_interval_of(server):
    with server.direct() as client:
        return client.admin.command("getParameter", journalCommitInterval=1)[
            "journalCommitInterval"
        ]


def test_single_member_flushes_its_journal_often(mongod):
    assert journal_interval_of(mongod) == 5


@pytest.mark.server
@pytest.mark.parametrize("options", [{"initiate": False}, {"flushes_often": False}], ids=str)
def test_server_whose_crash_should_lose_writes_keeps_the_default_interval(options):
    with Mongod(**options) as server:
        assert journal_interval_of(server) == 100


def test_paused_server_executes_pending_commands_when_resumed(mongod, database_name):
    with MongoClient(mongod.uri, retryWrites=False) as client:
        client[database_name].c.insert_one({})
        with mongod.pause(), short_socket_timeout("insert"), pytest.raises(NetworkTimeout):
            client[database_name].c.insert_one({})
        assert eventually(lambda: client[database_name].c.count_documents({}) == 2)
