"""PyMongo's top-level names and errors can be reached through `saferetry`."""

from importlib import import_module
from types import ModuleType

import pymongo
import pytest

import saferetry

OUR_OWN = {"AsyncMongoClient", "MongoClient", "__version__"}


def test_every_top_level_name_of_pymongo_is_exported():
    assert set(pymongo.__all__) - {"__version__"} <= set(saferetry.__all__)
    assert {
        name for name in pymongo.__all__ if getattr(saferetry, name) is not getattr(pymongo, name)
    } == OUR_OWN


def test_every_error_of_pymongo_is_exported_but_ConfigurationError_stays_ours():
    theirs = {
        name: value
        for name, value in vars(pymongo.errors).items()
        if isinstance(value, type) and issubclass(value, Exception) and not name.startswith("_")
    }
    assert theirs.keys() <= set(saferetry.errors.__all__)
    different = {name for name in theirs if getattr(saferetry.errors, name) is not theirs[name]}
    assert different == {"ConfigurationError"}
    assert not issubclass(saferetry.errors.ConfigurationError, pymongo.errors.PyMongoError)


def test_every_error_of_ours_is_exported():
    errors = saferetry.errors
    assert {name for name in vars(errors) if name.endswith("Error")} <= set(errors.__all__)


def test_code_written_for_pymongo_runs_under_an_alias(mongod, database_name):
    pymongo = saferetry
    with pymongo.MongoClient(mongod.uri) as client, pymongo.timeout(60):
        users = client[database_name].users
        assert isinstance(users, pymongo.collection.Collection)
        users.create_index([("name", pymongo.ASCENDING)], unique=True)
        users.bulk_write([pymongo.InsertOne({"name": "Ann"})])
        with pytest.raises(pymongo.errors.DuplicateKeyError):
            users.insert_one({"name": "Ann"})


def test_submodules_can_be_imported():
    names = [
        name
        for name, value in vars(saferetry).items()
        if isinstance(value, ModuleType) and value.__name__.startswith("pymongo.")
    ]
    for name in (*names, "collection", "asynchronous.collection", "synchronous.database"):
        assert import_module(f"saferetry.{name}") is import_module(f"pymongo.{name}")


@pytest.mark.parametrize(
    ("package", "name"),
    [("", "MongoClient"), ("synchronous.", "MongoClient"), ("asynchronous.", "AsyncMongoClient")],
)
def test_client_from_a_submodule_is_ours(package, name):
    module = import_module(f"saferetry.{package}mongo_client")
    assert getattr(module, name) is getattr(saferetry, name)
