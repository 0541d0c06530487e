"""The tests of this folder share one MongoDB that requires a login."""

from contextlib import closing

import pytest

from tests.support import random_name
from tests.support.secure_mongod import secure_mongod
from tests.support.shop import Shop
from tests.tools.cli.project import project

__all__ = ["project"]


@pytest.fixture(scope="package")
def secured(tmp_path_factory):
    with secure_mongod(tmp_path_factory.mktemp("mongod")) as server:
        yield server


@pytest.fixture
def database(secured):
    """The name of a database, and of its user."""
    name = random_name("test")
    yield name
    secured.root.drop_database(name)


@pytest.fixture
def shop(kafka, secured, database):
    """A topic and its database. Its apps need a URI."""
    with closing(Shop(kafka, "", secured.root, database)) as opened:
        kafka.create_topic(opened.name)
        kafka.create_topic(opened.dead)
        yield opened
