"""`saferetry doctor --facts` checks the server's behaviour, on a session that nothing else uses."""

import pytest
from pymongo import MongoClient, monitoring

from saferetry._cli.doctor import examine
from tests.support import app_name, fail_command
from tests.support.sharded import sharded_cluster


def probe(uri):
    """Return the probe's finding; the doctor must have found nothing else wrong."""
    findings = {finding.topic: finding for finding in examine(uri, with_facts=True)}
    facts = findings.pop("facts", None)
    assert [finding for finding in findings.values() if finding.is_wrong] == []
    return facts


@pytest.fixture
def uri(mongod, database_name):
    return mongod.uri.replace("/?", f"/{database_name}?")


def test_the_probe_passes_through_two_mongos():
    with sharded_cluster() as ports:
        hosts = ",".join(f"127.0.0.1:{port}" for port in ports)
        uri = f"mongodb://{hosts}/shop?localThresholdMS=10000"  # the driver picks either one for each command
        for _ in range(10):
            facts = probe(uri)
            assert not facts.is_wrong, facts
            assert "after killSessions" in facts.found
        with MongoClient(uri) as client:
            assert client.shop.list_collection_names() == []


def test_the_session_of_the_probe_is_used_neither_before_nor_after_it(uri, log, monkeypatch):
    monkeypatch.setattr(
        monitoring, "_LISTENERS", monitoring._LISTENERS._replace(command_listeners=[log])
    )
    assert not probe(uri).is_wrong
    updates = log.commands("update")
    session = updates[0]["lsid"]
    assert [command for command in log.commands() if command.get("lsid") == session] == updates
    pooled = [each for command in log.commands("endSessions") for each in command["endSessions"]]
    assert pooled
    assert session not in pooled


def test_a_server_that_behaves_differently_is_reported(uri, admin, database_name):
    name = app_name()
    with fail_command(admin, app_name=name, commands=["killSessions"], errorCode=13):
        facts = probe(f"{uri}&appName={name}")
    assert facts.is_wrong
    assert facts.change.endswith("of: after killSessions []")
    assert admin[database_name].list_collection_names() == []


def test_a_probe_that_cannot_finish_says_so_and_drops_its_collection(proxy, admin, database_name):
    network = proxy(command="update", times=100)
    facts = probe(network.uri(database_name))
    assert facts.is_wrong
    assert "could not finish: AutoReconnect" in facts.found
    assert admin[database_name].list_collection_names() == []
