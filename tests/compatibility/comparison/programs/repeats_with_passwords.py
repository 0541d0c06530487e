"""A call with a password is skipped or refused as any other, however its repeat spells a value."""

import logging
import os
import uuid
from dataclasses import dataclass
from enum import StrEnum

from bson import Binary
from pydantic import BaseModel, ConfigDict, SecretStr, create_model

from saferetry import App, MongoClient
from saferetry.errors import KeyReusedError

logging.disable()  # a refusal is logged with its duration

ID = uuid.UUID(int=7)


class Policy(StrEnum):
    STRICT = "strict"


@dataclass
class Reset:
    password_reset_id: object


class Account(BaseModel):
    smtp_password: SecretStr


def sign_up(**fields):
    """Return a request's model as one deployment declares it."""
    return create_model("SignUp", __config__=ConfigDict(extra="allow"), user=str, **fields)


Loose = sign_up()
Declared = sign_up(password=str)
WithHint = sign_up(password=str, password_hint=(str, "none"))
ANN = {"user": "ann", "password": "hunter2"}

with MongoClient(os.environ["MONGODB_URI"]) as client:
    app = App(os.environ["TOPIC"], client)
    resets = client.get_database().resets

    @app.once(key="key")
    def handle(key, item=None, password_reset=None):
        resets.insert_one({"key": key})
        return "done"

    def outcome(key, arguments):
        try:
            return handle(key, **arguments)
        except KeyReusedError:
            return "refused"

    # A client without uuidRepresentation reads a UUID back as a Binary.
    read_back = Binary.from_uuid(ID)
    for name, (first, second) in {
        "ID that was read back": ({"password_reset": ID}, {"password_reset": read_back}),
        "ID that was parsed": ({"password_reset": read_back}, {"password_reset": ID}),
        "ID in a model": ({"item": Reset(read_back)}, {"item": Reset(ID)}),
        "enum": ({"password_reset": Policy.STRICT}, {"password_reset": "strict"}),
        "tuple": ({"password_reset": ("a", "b")}, {"password_reset": ["a", "b"]}),
        "field with a default added": ({"item": Declared(**ANN)}, {"item": WithHint(**ANN)}),
        "field with a default removed": ({"item": WithHint(**ANN)}, {"item": Declared(**ANN)}),
        "extra field declared": ({"item": Loose(**ANN)}, {"item": Declared(**ANN)}),
        "other secret": (
            {"item": Account(smtp_password="a")},
            {"item": Account(smtp_password="b")},
        ),
    }.items():
        outcomes = [outcome(name, first), outcome(name, second)]
        print(name, outcomes, resets.count_documents({"key": name}))
