"""`saferetry doctor --facts` probes the server's behaviour on a dedicated session."""

import pytest
from pymongo import monitoring
from pymongo.errors import ExecutionTimeout

from saferetry._tools.cli.doctor import examine
from saferetry._tools.cli.server_facts import check_facts
from tests.support import app_name, fail_command

pytestmark = pytest.mark.newest_mongodb  # the server's answers can change with each release


def probe(uri):
    """Return the probe's finding, asserting that no other check failed."""
    findings = {finding.topic: finding for finding in examine(uri, with_facts=True)}
    result = findings.pop("facts", None)
    assert [finding for finding in findings.values() if finding.is_wrong] == []
    return result


@pytest.fixture
def uri(mongod, database_name):
    return mongod.uri.replace("/?", f"/{database_name}?")


def test_the_session_of_the_probe_is_used_neither_before_nor_after_it(uri, log, monkeypatch):
    monkeypatch.setattr(
        monitoring, "_LISTENERS", monitoring._LISTENERS._replace(command_listeners=[log])
    )
    assert not probe(uri).is_wrong
    updates = log.commands("update")
    session = updates[0]["lsid"]
    assert [command for command in log.commands() if command.get("lsid") == session] == updates
    pooled = [lsid for command in log.commands("endSessions") for lsid in command["endSessions"]]
    assert pooled
    assert session not in pooled


def test_a_server_that_behaves_differently_is_reported(uri, admin, database_name):
    name = app_name()
    with fail_command(admin, app_name=name, commands=["killSessions"], errorCode=13):
        result = probe(f"{uri}&appName={name}")
    assert result.is_wrong
    assert result.change.endswith("unexpected results: after killSessions []")
    assert admin[database_name].list_collection_names() == []


def test_a_probe_that_cannot_finish_reports_why_and_drops_its_collection(
    proxy, admin, database_name
):
    network = proxy(command="update", times=100)
    result = probe(network.uri(database_name))
    assert result.is_wrong
    assert "could not finish: AutoReconnect" in result.found
    assert admin[database_name].list_collection_names() == []


@pytest.mark.parametrize(
    ("command", "code", "lacking"),
    [
        ("createIndexes", 115, "TTL index [115]"),
        ("commitTransaction", 115, "transaction across collections [115]"),
        ("findAndModify", 9, "update pipeline [9]"),
        ("aggregate", 8000, "$currentOp [8000]"),
    ],
)
def test_a_capability_that_the_server_lacks_is_named(
    uri, admin, database_name, command, code, lacking
):
    name = app_name()
    with fail_command(admin, app_name=name, commands=[command], errorCode=code):
        results = check_facts(f"{uri}&appName={name}", database_name)
    assert [str(result) for result in results if not result.passed] == [lacking]
    assert admin[database_name].list_collection_names() == []


@pytest.mark.parametrize("command", ["update", "createIndexes"])
def test_a_timeout_is_not_taken_for_the_servers_behaviour(uri, admin, database_name, command):
    name = app_name()
    timeout = fail_command(admin, app_name=name, commands=[command], errorCode=50)
    with timeout, pytest.raises(ExecutionTimeout):
        check_facts(f"{uri}&appName={name}", database_name)
