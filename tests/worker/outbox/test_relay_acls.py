"""The relay works with the documented ACLs, and says which one is missing."""

import pytest

from tests.support import eventually, fail_command
from tests.support.secure_broker import SecureBroker
from tests.worker.outbox.publisher import TIMEOUT, Publisher

pytestmark = [
    pytest.mark.apache_kafka,
    pytest.mark.xdist_group("relay_acls"),
    pytest.mark.timeout(300),
]


@pytest.fixture(scope="module")
def kafka(tmp_path_factory):
    with SecureBroker(tmp_path_factory.mktemp("keys")) as broker:
        yield broker


@pytest.fixture
def publisher(shop, monkeypatch):
    monkeypatch.setattr("saferetry._worker.outbox.relay.loop._PROBLEM_GRACE", 0)
    return Publisher(shop)


def least_permissions(shop):
    return [
        ("WRITE", "TRANSACTIONAL_ID", f"saferetry-{shop.name}-*"),
        ("READ", "GROUP", f"saferetry-{shop.name}-*"),
        ("WRITE", "TOPIC", shop.name),
        ("READ", "TOPIC", shop.name),
    ]


def test_the_least_permissions_suffice_to_send_and_to_recover(shop, publisher, admin):
    login = shop.kafka.create_user(least_permissions(shop))
    publisher.publish("ab")
    with (
        fail_command(admin, app_name=shop.name, commands=["delete"], times=1, closeConnection=True),
        publisher.relay(**login),
    ):
        publisher.wait_until_sent()
    assert publisher.received() == list("ab")


@pytest.mark.parametrize("granted", [[], ["READ"], ["WRITE"]], ids=str)
def test_a_topic_without_both_permissions_blocks_only_itself(shop, publisher, granted):
    partial = [(operation, "TOPIC", shop.dead) for operation in granted]
    login = shop.kafka.create_user([*least_permissions(shop), *partial])
    publisher.publish("a", shop.dead)
    publisher.publish("x")  # is first tried in the same transaction
    with publisher.relay(**login):
        publisher.wait_until_blocked(shop.dead, "TOPIC_AUTHORIZATION_FAILED")
        publisher.publish("y")
        publisher.wait_until_sent()
    assert publisher.received() == list("xy")
    assert publisher.received(shop.dead) == []


@pytest.mark.parametrize("resource", ["TRANSACTIONAL_ID", "GROUP"])
def test_another_missing_permission_is_named_in_the_status(shop, publisher, resource):
    login = shop.kafka.create_user(each for each in least_permissions(shop) if resource not in each)
    with publisher.relay(**login) as app:
        publisher.publish("a")
        eventually(lambda: f"{resource}_AUTHORIZATION_FAILED" in str(app.status()), TIMEOUT)
    assert publisher.outbox.count_documents({}) == 1
