"""A public class names its public module, so that its pickles outlast a move of its source."""

import dataclasses
import inspect
import io
import pickle
import pkgutil
import typing
from importlib import import_module

import confluent_kafka
import pydantic
import pytest

import saferetry
from saferetry import Failure, Message, PartitionStatus, Settings, Status
from saferetry._engine.objects.odm import DocumentSnapshot
from saferetry._handlers.reset import input_search
from saferetry.errors import KeyReusedError
from saferetry.kafka import Budget
from saferetry.testing import DeadLetter, PublishedMessage

RAW = confluent_kafka.Message("orders", 2, 7, b"k", b"5")
PICKLABLE = [
    Message(RAW, {"cents": 5}),
    Failure("pay", "k", {"cents": 5}, KeyReusedError("reused"), 2),
    Status(live=True, ready=False, problems=("starting",)),
    PartitionStatus(
        topic="orders",
        partition=2,
        offset=7,
        end_offset=9,
        lag=2,
        paused=False,
        seconds_in_flight=None,
        seconds_since_progress=1.5,
    ),
    Settings(retry_ms=5),
    Budget(5),
    DeadLetter("orders.dead", RAW, KeyReusedError("reused")),
    PublishedMessage("id", "orders", None, b"5", []),
]


def is_public(path):
    return not any(part.startswith("_") for part in path.split("."))


def contents_of(value):
    """Return what can be compared of an object whose class may lack `__eq__`."""
    if isinstance(value, confluent_kafka.Message):
        return value.topic(), value.partition(), value.offset(), value.key(), value.value()
    if isinstance(value, Exception):
        return type(value), value.args
    if isinstance(value, Message):
        return contents_of(value.raw_message), value.value()
    if isinstance(value, Budget):
        return vars(value)
    if dataclasses.is_dataclass(value):
        return [contents_of(getattr(value, each.name)) for each in dataclasses.fields(value)]
    return value


class PublicUnpickler(pickle.Unpickler):
    def find_class(self, module, name):
        assert is_public(f"{module}.{name}")
        return super().find_class(module, name)


def test_each_exported_class_names_a_public_module_that_has_it():
    names = [each.name for each in pkgutil.iter_modules(saferetry.__path__, "saferetry.")]
    modules = [saferetry, *map(import_module, filter(is_public, names))]
    exported = [getattr(each, name) for each in modules for name in getattr(each, "__all__", ())]
    classes = [each for each in exported if inspect.isclass(each)]

    assert Message in classes
    for cls in classes:
        assert is_public(cls.__module__), cls
        assert getattr(import_module(cls.__module__), cls.__qualname__) is cls


@pytest.mark.parametrize("value", PICKLABLE, ids=lambda value: type(value).__name__)
def test_a_pickle_round_trips_without_a_private_name(value):
    copy = PublicUnpickler(io.BytesIO(pickle.dumps(value))).load()

    assert type(copy) is type(value)
    assert contents_of(copy) == contents_of(value)


@pytest.mark.parametrize("cls", [Failure, Status, PartitionStatus, PublishedMessage])
def test_the_annotations_of_a_dataclass_can_be_resolved(cls):
    assert list(typing.get_type_hints(cls)) == [each.name for each in dataclasses.fields(cls)]


def test_pydantic_validates_a_status():
    status = pydantic.TypeAdapter(Status).validate_json('{"live": true, "ready": false}')
    assert status == Status(live=True, ready=False)


def test_the_arguments_in_a_failure_are_not_searched_for_input():
    upload = io.BytesIO(b"rows")
    failure = Failure("load", "k", {"upload": upload}, ValueError(), 1)

    assert [each.value for each in input_search.search([failure.arguments])] == [upload]
    assert not list(input_search.search([failure]))


def test_the_value_of_a_message_is_not_searched_for_documents():
    class Order(import_module("mongoengine").Document):
        pass

    order, snapshot = Order(), DocumentSnapshot()
    snapshot.search(Message(RAW, order))
    assert not snapshot.documents
    snapshot.search([order])
    assert snapshot.documents
