"""The release that cures torn transactions counts only under its own compatibility version.

MongoDB 9.0 is not among the test servers, so the running release takes its place in the table of
versions. The cluster, its logins and the change of its compatibility version are real.
"""

import pytest

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry._tools.cli.doctor import examine
from saferetry.errors import ConfigurationError
from tests.support import PATIENCE, random_name
from tests.support.driving import done
from tests.support.sharded import ShardedCluster

pytestmark = [pytest.mark.server, pytest.mark.slow]  # starts a cluster of its own

READ_VERSION = {"resource": {"db": "", "collection": "system.version"}, "actions": ["find"]}


class Upgrade:
    """A cluster whose binaries are upgraded, with a balanced collection in the database shop."""

    def __init__(self, cluster):
        self.cluster = cluster
        self.command = cluster.admin.admin.command
        major, minor = self.series = tuple(cluster.admin.server_info()["versionArray"][:2])
        self.former = f"{major if minor else major - 1}.0"
        self.current = f"{major}.{minor}"
        cluster.create_database("shop")
        self.command("shardCollection", "shop.orders", key={"_id": 1})
        self.command("createRole", "versions", privileges=[READ_VERSION], roles=[])

    def set_version(self, version):
        options = {"confirm": True} if self.series >= (7, 0) else {}
        self.command("setFeatureCompatibilityVersion", version, **options)

    def uri(self, *, may_read_version):
        """Return that of a new user with `readWrite`."""
        roles = [{"role": "readWrite", "db": "shop"}]
        if may_read_version:  # with `config`, which releases before 8.0.10 need for the check
            roles += ["versions", {"role": "read", "db": "config"}]
        user = random_name("user")
        self.command("createUser", user, pwd="secret", roles=roles)
        return self.cluster.uri("shop", router=0).replace("//", f"//{user}:secret@")


@pytest.fixture(scope="module")
def upgraded_cluster():
    with ShardedCluster() as cluster:
        upgrade = Upgrade(cluster)
        upgrade.command("balancerStart")
        yield upgrade


@pytest.fixture
def upgrade(upgraded_cluster, monkeypatch):
    monkeypatch.setattr("saferetry._handlers.idempotency.balancer._FIRST_UNSAFE_SERIES", (5, 0))
    monkeypatch.setattr(
        "saferetry._handlers.idempotency.balancer._CURED_SERIES", upgraded_cluster.series
    )
    monkeypatch.setattr("saferetry._tools.cli.doctor._TIMEOUT_SECONDS", PATIENCE)
    upgraded_cluster.set_version(upgraded_cluster.former)
    return upgraded_cluster


async def run_handler(uri, client_class=MongoClient):
    client = client_class(uri)

    def plain(key):
        return "done"

    async def coroutine(key):
        return "done"

    try:
        function = plain if client_class is MongoClient else coroutine
        return await done(App(random_name("app"), client).once(key="key")(function)(1))
    finally:
        await done(client.close())


def advice_on_migrations(uri):
    return [finding for finding in examine(uri) if finding.topic == "migrations"]


@pytest.mark.parametrize("client_class", [MongoClient, AsyncMongoClient])
async def test_handlers_are_refused_until_the_upgrade_is_finished(upgrade, client_class):
    uri = upgrade.uri(may_read_version=True)
    with pytest.raises(ConfigurationError, match=f"compatibility version {upgrade.former} can"):
        await run_handler(uri, client_class)

    upgrade.set_version(upgrade.current)
    assert await run_handler(uri, client_class) == "done"


async def test_a_user_is_not_refused_for_a_version_that_it_cannot_read(upgrade):
    assert await run_handler(upgrade.uri(may_read_version=False)) == "done"


def test_a_client_that_maps_the_names_of_databases_is_not_refused(upgrade):
    class TenantClient(MongoClient):
        def get_database(self, name=None, **options):
            return super().get_database("shop", **options)

    def handler(key):
        return "done"

    with TenantClient(upgrade.uri(may_read_version=True)) as client:
        assert App(random_name("app"), client).once(key="key")(handler)(1) == "done"


def test_the_doctor_warns_until_the_upgrade_is_finished(upgrade):
    uri = upgrade.uri(may_read_version=True)
    [finding] = advice_on_migrations(uri)
    assert f"compatibility version {upgrade.former} can keep half" in finding.found

    upgrade.set_version(upgrade.current)
    assert advice_on_migrations(uri) == []


def test_the_doctor_says_so_if_it_cannot_read_the_version(upgrade):
    findings = list(examine(upgrade.uri(may_read_version=False)))
    [finding] = [each for each in findings if each.topic == "migrations"]
    assert "version is unknown (Unauthorized)" in finding.found
    assert "admin.system.version" in finding.change
    assert [each for each in findings if each.is_wrong] == []
