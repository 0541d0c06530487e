"""An app of the test's own, for commands that run in-process."""

import sys
from types import SimpleNamespace

import pytest

from saferetry import App, AsyncMongoClient, MongoClient
from saferetry._worker.runtime.blocking import step_runner_for
from tests.support import random_name

REFERENCE = "inspected:app"


@pytest.fixture
def expose(monkeypatch):
    """Makes an app importable as `REFERENCE`."""

    def put(app):
        monkeypatch.setitem(sys.modules, "inspected", SimpleNamespace(app=app, __spec__=None))
        return app

    return put


@pytest.fixture
def async_client(mongod):
    """A client that commands bind to an event loop of their own, in which it is closed."""
    client = AsyncMongoClient(mongod.uri)
    yield client

    def close():
        yield client.close

    step_runner_for(client)(close())


@pytest.fixture
def app(mongod, database_name, expose):
    with MongoClient(mongod.uri) as client:
        yield expose(App(random_name("app"), client, database=database_name))
