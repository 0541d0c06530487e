"""A pytest plugin that points an ODM's suite at the test server, and installs saferetry's patches.

It is loaded beside `plugin.py`, whose hook has swapped the clients by the time this one's runs.
"""

from __future__ import annotations

import annotationlib
import importlib
import os
import sys

import motor.motor_asyncio  # noqa: F401 - before the swap, because Motor keeps PyMongo's client
import pymongo
import pytest

_SERVER = (os.environ["DB_IP"], int(os.environ["DB_PORT"]))
_URI = os.environ["MONGODB_DSN"]  # Beanie's tests read this variable themselves


def pytest_load_initial_conftests() -> None:
    """Prepare the process before the suite defines its first model."""
    sys.addaudithook(_refuse_other_servers)
    os.environ.update(TEST_MONGO_URI=_URI, TEST_MONGO_MODE="replicaSet")  # for ODMantic
    connection = importlib.import_module("mongoengine.connection")
    vars(connection).update(DEFAULT_HOST=_SERVER[0], DEFAULT_PORT=_SERVER[1])
    _give_odmantic_its_annotations()
    if pymongo.MongoClient.__module__.startswith("saferetry"):
        _install_patches()
    elif "saferetry" in sys.modules:
        raise pytest.UsageError("the baseline has imported saferetry, so it proves nothing")


def _give_odmantic_its_annotations() -> None:
    """ODMantic 1.1 looks for them in a class's namespace, which lacks them from Python 3.14 on."""
    metaclass = importlib.import_module("odmantic.model").BaseModelMetaclass
    validate = metaclass.__validate_cls_namespace__

    def validate_with_annotations(name, namespace):
        if annotate := annotationlib.get_annotate_from_class_namespace(namespace):
            namespace["__annotations__"] = annotate(annotationlib.Format.VALUE)
        return validate(name, namespace)

    metaclass.__validate_cls_namespace__ = staticmethod(validate_with_annotations)


def _refuse_other_servers(event: str, arguments: tuple[object, ...]) -> None:
    """Protect a developer's own MongoDB, because these suites drop databases."""
    if event == "socket.connect" and arguments[1] != _SERVER:
        raise ConnectionRefusedError(
            f"{arguments[1]} is not the test server: leave this test out in odm_suites.py"
        )


def _install_patches() -> None:
    """Call a handler, as an application would have done before it uses its ODM elsewhere."""
    import saferetry  # noqa: PLC0415 - the baseline must run without these imports
    from saferetry._client.driver.held_writes import install_holding  # noqa: PLC0415

    models = [
        importlib.import_module("beanie").Document,
        importlib.import_module("mongoengine").Document,
        importlib.import_module("odmantic").Model,
    ]
    with saferetry.MongoClient(_URI, socketTimeoutMS=60_000) as client:
        database = client.get_default_database()

        @saferetry.App("shop", client).once(key="order_id")
        def place_order(order_id: str) -> None:
            with saferetry.outside_transaction():
                database.attempts.insert_one({"order": order_id})
            database.orders.insert_one({"_id": order_id})

        place_order("first")
        client.drop_database(database)
    install_holding()  # otherwise it takes a Kafka topic with `buffer_writes`
    for model in models:
        if "__new__" not in vars(model):
            raise pytest.UsageError(f"the handler's call has not patched {model}")
