"""Fixtures for a module that calls handlers on the records of `each_release_since`."""

import pytest

from saferetry import MongoClient
from tests.compatibility.handlers_0_2 import executions


@pytest.fixture(scope="module")
def database(release, mongod, admin):
    """The release's records, shared by the module's tests. Its apps are connected."""
    with release.restored(admin) as database, MongoClient(mongod.uri) as client:
        release.connect(client)
        yield database


@pytest.fixture(autouse=True)
def no_executions_yet(database):
    """Empty the list to which the handlers of all releases append."""
    executions.clear()
