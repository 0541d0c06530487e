"""`saferetry doctor` reports unsafe deployments and how to fix them."""

import json
import re

import pymongo
import pytest
from pymongo.errors import ServerSelectionTimeoutError
from pymongo.server_description import ServerDescription

from saferetry._tools.cli.doctor import examine
from saferetry._tools.cli.main import main
from saferetry.errors import ConfigurationError
from tests.support import Mongod, app_name, fail_command
from tests.support.driving import short_heartbeats
from tests.support.srv import SrvName
from tests.tools.cli.runner import run_cli

__all__ = ["short_heartbeats"]

pytestmark = pytest.mark.extended

PASSWORD = "to/p s:cret@"
ENCODED_PASSWORD = "to%2Fp+s%3Acret%40"


def database_uri(server):
    return server.uri.replace("/?", "/examined?")


def required_changes(*arguments):
    """Return doctor's required changes by topic, checking its exit status and password secrecy."""
    result = run_cli("doctor", *arguments, "--json")
    assert PASSWORD not in result.output
    assert ENCODED_PASSWORD not in result.output
    required = {
        finding["topic"]: finding["change"]
        for finding in json.loads(result.output)
        if finding["is_wrong"]
    }
    assert result.exit_code == bool(required)
    return required


def test_well_configured_replica_set_needs_no_change(mongod, admin, kafka, tmp_path):
    before = admin.test.list_collection_names()
    settings = tmp_path / "kafka.properties"
    settings.write_text(
        f"# for a broker with authentication\nbootstrap.servers = {kafka.address}\n"
    )
    uri = mongod.uri.replace("/?", "/test?")
    result = run_cli(
        "doctor", f"{uri}&w=majority&socketTimeoutMS=5000", "--facts", "--kafka", str(settings)
    )
    assert result.exit_code == 0
    assert "REQUIRED" not in result.output
    assert "recommended" not in result.output
    text = " ".join(result.output.split())
    assert re.search(r"deduplicated retry \[\].*after killSessions \[251\]", text)
    assert max(map(len, result.output.splitlines())) <= 80
    assert admin.test.list_collection_names() == before


@pytest.mark.parametrize(
    ("options", "change"),
    [
        ("retryWrites=false", {"writes": "retryWrites"}),
        ("w=0", {"write concern": "w=majority"}),
        ("socketTimeoutMS=1000", {}),
    ],
)
def test_only_unsafe_uri_options_require_a_change(mongod, options, change):
    found = required_changes(f"{database_uri(mongod)}&{options}")
    assert found.keys() == change.keys()
    assert all(change[topic] in found[topic] for topic in change)


def test_a_uri_without_a_database_is_an_error_and_no_other_database_is_examined(mongod):
    result = run_cli("doctor", mongod.uri, "--facts", "--json")
    findings = {finding["topic"]: finding for finding in json.loads(result.output)}
    assert result.exit_code == 1
    assert [topic for topic in findings if findings[topic]["is_wrong"]] == ["database"]
    assert findings.keys().isdisjoint({"rights", "records", "outbox", "facts"})


@pytest.mark.parametrize(("code", "is_reported"), [(8000, True), (13, False)])
def test_atlas_tier_that_cannot_release_locks_is_only_a_warning(mongod, admin, code, is_reported):
    name = app_name()
    refusal = {"commands": ["aggregate"], "namespace": "admin.$cmd.aggregate", "errorCode": code}
    with fail_command(admin, app_name=name, **refusal):
        result = run_cli("doctor", f"{database_uri(mongod)}&appName={name}", "--json")
    changes = {finding["topic"]: finding["change"] for finding in json.loads(result.output)}
    assert ("M10" in changes.get("locks", ""), result.exit_code) == (is_reported, 0)


def test_dns_outage_is_not_blamed_on_the_uri():
    name = SrvName()
    with name.failing():
        assert "name servers" in required_changes(name.uri)["server"]
    assert required_changes(name.uri) == {"server": "correct the URI"}


def test_both_servers_can_come_from_the_environment(mongod, kafka, monkeypatch):
    monkeypatch.setenv("MONGODB_URI", database_uri(mongod))
    monkeypatch.setenv("SAFERETRY_KAFKA_BOOTSTRAP_SERVERS", kafka.address)
    assert re.search(r"^kafka +cluster ", run_cli("doctor").output, re.MULTILINE)


def test_disabled_saferetry_requires_a_change(mongod, monkeypatch):
    monkeypatch.setenv("SAFERETRY_DISABLED", "true")
    assert "SAFERETRY_DISABLED" in required_changes(database_uri(mongod))["writes"]


def test_standalone_must_be_converted_to_a_replica_set(standalone):
    found = required_changes(database_uri(standalone), "--facts")
    assert "rs.initiate()" in found["server"]
    assert "issue" in found["facts"]


def test_standalone_is_recognized_behind_a_uri_that_names_a_set(standalone, monkeypatch):
    monkeypatch.setattr("saferetry._tools.cli.doctor._TIMEOUT_SECONDS", 3.0)
    uri = f"mongodb://127.0.0.1:{standalone.port}/examined?replicaSet=rs0"
    assert "docs/replica-set.md" in required_changes(uri)["server"]


@pytest.mark.server
def test_set_that_was_never_initiated_is_not_called_a_standalone():
    with Mongod(initiate=False) as server:
        uri = f"mongodb://127.0.0.1:{server.port}/examined?directConnection=true"
        assert "belongs to no set" in required_changes(uri)["server"]


def test_missing_or_incorrect_ttl_index_is_reported(mongod, admin, database_name):
    uri = mongod.uri.replace("/?", f"/{database_name}?")
    records = admin[database_name].saferetry_records
    records.insert_one({})
    for _ in range(2):  # first without an index, then with one that has no TTL
        assert "createIndex" in required_changes(uri)["records"]
        records.create_index("expires")


def test_ttl_advice_drops_only_the_incorrect_index(mongod, admin, database_name):
    records = admin[database_name].saferetry_records
    records.create_index(["function", "expires"])
    records.create_index("expires", name="late", expireAfterSeconds=60)
    assert required_changes(mongod.uri.replace("/?", f"/{database_name}?"))["records"] == (
        'run in mongosh: db.saferetry_records.dropIndex("late"); '
        "db.saferetry_records.createIndex({expires: 1}, {expireAfterSeconds: 0})"
    )


def test_unreachable_servers_are_reported(monkeypatch):
    monkeypatch.setattr("saferetry._tools.cli.doctor._TIMEOUT_SECONDS", 0.3)
    assert required_changes("mongodb://127.0.0.1:1", "--kafka", "127.0.0.1:1").keys() == {
        "server",
        "kafka",
    }


@pytest.mark.parametrize("command", ["buildInfo", "find", "listIndexes"])
def test_a_rejected_check_is_not_blamed_on_privileges(mongod, admin, command):
    name = app_name()
    with fail_command(admin, app_name=name, commands=[command], errorCode=8000):
        found = required_changes(f"{database_uri(mongod)}&appName={name}")
    assert found == {"server": "the server rejected a check: look for this error in its log"}


def test_a_failed_tls_handshake_gets_advice_about_tls(mongod, monkeypatch):
    def shake_hands(*_):
        raise ServerSelectionTimeoutError("SSL handshake failed: EOF, Timeout: 5s")

    monkeypatch.setattr("saferetry._tools.cli.doctor._check_topology", shake_hands)
    assert "check that the server uses TLS" in required_changes(database_uri(mongod))["server"]


@pytest.fixture(scope="module")
def auth_server(tmp_path_factory):
    """A server with authentication enabled and a read-only user."""
    key = tmp_path_factory.mktemp("credentials") / "key"
    key.write_text("a" * 64)
    key.chmod(0o600)
    with Mongod(extra_args=["--auth", "--keyFile", str(key)]) as server:
        with pymongo.MongoClient(server.uri) as client:
            client.admin.command("createUser", "root", pwd="root", roles=["root"])
        with pymongo.MongoClient(server.uri, username="root", password="root") as client:
            client.admin.command(
                "createUser", "reader", pwd=PASSWORD, roles=[{"role": "read", "db": "shop"}]
            )
        yield server


def reader_uri(server):
    return server.uri.replace("//", f"//reader:{ENCODED_PASSWORD}@").replace(
        "/?", "/shop?authSource=admin&"
    )


def test_missing_privileges_are_reported_with_the_grant_command(auth_server):
    uri = reader_uri(auth_server)
    assert required_changes(uri)["rights"].endswith(
        'db.getSiblingDB("admin").grantRolesToUser("reader", [{role: "readWrite", db: "shop"}])'
    )


def test_checks_continue_without_the_listIndexes_privilege(auth_server):
    uri = reader_uri(auth_server).replace("/shop?", "/other?")
    assert required_changes(uri, "--facts").keys() == {"rights", "facts"}


def test_a_uri_without_the_required_credentials_is_reported(auth_server):
    assert "credentials" in required_changes(database_uri(auth_server))["rights"]


def test_probe_reports_the_role_that_it_needs(auth_server):
    uri = reader_uri(auth_server)
    assert "readWrite on shop" in required_changes(uri, "--facts")["facts"]


@pytest.mark.parametrize(
    "credentials", [f"reader:{PASSWORD}", "reader:wrong", f"reader:{ENCODED_PASSWORD}"]
)
def test_failed_authentication_does_not_reveal_the_password(auth_server, credentials):
    uri = auth_server.uri.replace("//", f"//{credentials}@").replace("/?", "/shop?")
    assert "server" in required_changes(uri)


def test_wrong_password_is_not_blamed_on_the_hosts(auth_server):
    advice = required_changes(reader_uri(auth_server).replace(ENCODED_PASSWORD, "wrong"))["server"]
    assert "password" in advice
    assert "hosts" not in advice
    assert "authSource=admin" not in advice


def test_authSource_is_suggested_if_the_uri_names_another_database(auth_server):
    uri = reader_uri(auth_server).replace("authSource=admin&", "")
    assert "add authSource=admin" in required_changes(uri)["server"]


@pytest.mark.parametrize("option", ["tlsCAFile", "tlsCertificateKeyFile"])
@pytest.mark.parametrize("file", ["missing.pem", "invalid.pem", "."])
def test_unusable_tls_file_is_reported(mongod, tmp_path, option, file):
    (tmp_path / "invalid.pem").write_text("not a certificate")
    assert option in required_changes(f"{mongod.uri}&{option}={tmp_path / file}")["server"]


def test_configuration_error_is_reported_without_a_traceback(monkeypatch):
    monkeypatch.setattr("sys.argv", ["saferetry", "doctor", "mongodb://127.0.0.1"])
    monkeypatch.setenv("SAFERETRY_RETRY_MS", "soon")
    with pytest.raises(SystemExit, match="saferetry: .*SAFERETRY_RETRY_MS"):
        main()


@pytest.mark.parametrize(
    ("settings", "worker"),
    [
        ({"max.poll.interval.ms": 30_000}, "a worker"),  # the relay has a consumer too
        ({"enable.idempotence": True, "retries": 0}, "a worker with topics"),  # it ignores these
    ],
)
def test_doctor_says_which_worker_would_refuse_kafkas_settings(settings, worker):
    *_, finding = examine("not a URI:", kafka={"bootstrap.servers": "", **settings})
    assert f"which {worker} would refuse" in finding.change


async def report(*_):
    pass


@pytest.mark.parametrize(
    ("settings", "is_refused"),
    [
        ({"on_commit": print, "stats_cb": print}, False),
        ({"partition.assignment.strategy": "range", "enable.auto.commit": True}, False),
        ({"group.protocol": "consumer", "session.timeout.ms": 10_000}, True),
        ({"max.poll.interval.ms": 1_000}, True),
        ({"auto.offset.reset": "first"}, True),
        ({"error_cb": report}, True),
    ],
)
def test_doctor_and_worker_agree_on_kafkas_settings(shop, settings, is_refused):
    settings = {"bootstrap.servers": shop.kafka.address, **settings}
    *_, finding = examine("not a URI:", kafka=settings)
    assert (finding.topic, finding.is_wrong) == ("kafka", is_refused)

    app = shop.app()
    shop.add_insert_handler(app, dead_letters=shop.dead)
    if is_refused:
        with pytest.raises(ConfigurationError) as raised:
            app.run(settings)
        assert str(raised.value) == finding.found
    else:
        shop.produce(["order"])
        shop.consume(app, **settings)
        assert shop.effects == ["order"]


def finding_of(topic, uri):
    return next((finding for finding in examine(uri) if finding.topic == topic), None)


def test_write_concern_is_the_servers_real_default(auth_server):
    uri = database_uri(auth_server).replace("//", "//root:root@") + "&authSource=admin"
    assert finding_of("write concern", uri).found == "w=majority"
    with pymongo.MongoClient(uri) as client:
        client.admin.command("setDefaultRWConcern", defaultWriteConcern={"w": 1})
        try:
            default = finding_of("write concern", uri)
            chosen = finding_of("write concern", f"{uri}&w=majority")
        finally:
            client.admin.command("setDefaultRWConcern", defaultWriteConcern={"w": "majority"})
    assert default.found.startswith("w=1: ")
    assert default.change == "set w=majority in the URI"
    assert (chosen.found, chosen.change) == ("w=majority", "")


def test_default_write_concern_that_the_user_may_not_read_is_not_guessed(auth_server):
    finding = finding_of("write concern", reader_uri(auth_server))
    assert finding.found == "the server's default, which this user may not read"
    assert (finding.change, finding.is_wrong) == ("set w=majority in the URI", False)


def test_default_write_concern_of_a_standalone_is_one(standalone):
    assert finding_of("write concern", standalone.uri).found.startswith("w=1")


@pytest.mark.parametrize(
    ("version", "lacking", "is_wrong"),
    [([4, 2, 15, 0], "handlers need MongoDB 4.4", True), ([4, 4, 2, 0], "MongoDB 5.0", False)],
)
def test_old_server_is_told_the_minimum_versions(mongod, monkeypatch, version, lacking, is_wrong):
    assert finding_of("release", mongod.uri) is None
    build_info = {"version": ".".join(map(str, version[:3])), "versionArray": version}
    monkeypatch.setattr(pymongo.MongoClient, "server_info", lambda client: build_info)
    finding = finding_of("release", mongod.uri)
    assert lacking in finding.found
    assert (finding.change.startswith("upgrade MongoDB"), finding.is_wrong) == (True, is_wrong)


def test_server_that_the_driver_finds_too_old_is_not_blamed_on_the_uri(proxy, monkeypatch):
    network = proxy()

    def max_wire_version(server):  # only there, because other tests' clients keep checking theirs
        return 2 if server.address[1] == network.port else server._max_wire_version

    monkeypatch.setattr(ServerDescription, "max_wire_version", property(max_wire_version))
    assert required_changes(network.uri("examined"))["server"].startswith("upgrade MongoDB")
