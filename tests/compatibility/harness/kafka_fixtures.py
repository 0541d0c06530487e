"""Fixtures for a module that consumes with the offsets and messages of `each_release_since`."""

import pytest

from saferetry import MongoClient
from tests.compatibility import consumer_0_4
from tests.support.broker import Broker


@pytest.fixture(scope="module")
def kafka(release):
    """A new broker with the release's topics and dead letters, but without any offsets.

    The module's tests share it: put those that only read first, and let only one produce to each topic.
    """
    with Broker(dedicated=True) as broker:
        release.create_topics(broker)
        for letter in release.load()["dead_letters"]:
            topic = letter.get("topic", consumer_0_4.DEAD_LETTERS)  # the only one up to 0.16
            headers = dict(letter["headers"])
            broker.produce(topic, letter["value"], key=letter["key"], headers=headers)
        yield broker


@pytest.fixture
def database(release, mongod, admin, kafka):
    """The release's documents, restored for each test. Its apps are connected."""
    consumer_0_4.fixes.clear()
    with release.restored(admin, kafka) as database, MongoClient(mongod.uri) as client:
        release.connect(client)
        yield client.get_database(database.name, write_concern=database.write_concern)
