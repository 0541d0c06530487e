"""Outside a handler, the ODMs work as before once a handler's call has patched them."""

from __future__ import annotations  # without it, ODMantic finds no fields on Python 3.14

import copy
import inspect
import pickle
import weakref
from unittest import mock

import beanie
import mongoengine
import odmantic
import pytest
from bson import ObjectId

from saferetry import App
from saferetry.testing import MockClient
from tests.support import random_name


class EnginePet(mongoengine.Document):
    kind = mongoengine.StringField()
    meta = {"db_alias": "never connected"}  # noqa: RUF012 - mongoengine's convention


class BeaniePet(beanie.Document):
    kind: str

    @classmethod
    def get_pymongo_collection(cls):
        return mock.Mock()


class OdmanticPet(odmantic.Model):
    kind: str


@pytest.fixture(autouse=True, scope="module")
def patched():
    @App(random_name("app"), MockClient()).once(key="key")
    def handle(key):
        return key

    handle("k")


@pytest.mark.parametrize("model", [EnginePet, BeaniePet, OdmanticPet])
def test_a_model_may_have_a_field_named_kind(model):
    assert model(kind="cat").kind == "cat"


def test_a_document_with_a_mocked_collection_needs_no_connection():
    pet_id = ObjectId()
    with mock.patch.object(EnginePet, "_get_collection") as get_collection:
        collection = get_collection.return_value
        collection.with_options().insert_one().inserted_id = pet_id
        collection.find_one_and_update.return_value = None
        pet = EnginePet().save()
        assert pet.id == pet_id
        assert pet.modify(kind="dog") is False


@pytest.mark.parametrize(
    ("model", "name"),
    [
        *((EnginePet, name) for name in ("save", "reload", "modify")),
        *((BeaniePet, name) for name in ("save", "insert", "update", "sync")),
    ],
)
def test_a_patched_method_can_be_pickled_copied_and_held_weakly(model, name):
    pet = EnginePet() if model is EnginePet else BeaniePet.model_construct(kind="cat")
    method = getattr(pet, name)
    unpickled = pickle.loads(pickle.dumps(method))  # noqa: S301 - its own data
    assert unpickled.__func__ is getattr(model, name)
    assert copy.copy(method) == weakref.WeakMethod(method)() == method
    assert inspect.iscoroutinefunction(method) == (model is BeaniePet)
