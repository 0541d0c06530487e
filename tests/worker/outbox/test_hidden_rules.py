"""`publish` finds Pydantic's rules in a dataclass behind generic aliases and typed dicts."""

from dataclasses import make_dataclass
from typing import Annotated

import pytest
from pydantic import Field, PlainSerializer
from typing_extensions import TypedDict

from saferetry._worker.outbox.messages import new_message
from saferetry.errors import ConfigurationError

type Masked[T] = Annotated[T, PlainSerializer(lambda _: "***")]
type Card = Masked[str]


class Login[T](TypedDict):
    name: T
    password: Annotated[str, Field(exclude=True)]


class Cards(TypedDict, extra_items=Card):
    pass


@pytest.mark.parametrize(
    ("annotation", "content"),
    [
        (Masked[str], "4111"),
        (Login[str], {"name": "ann", "password": "hunter2"}),
        (Cards, {"visa": "4111"}),
    ],
    ids=str,
)
def test_a_dataclass_whose_rule_would_be_ignored_is_refused(annotation, content):
    event = make_dataclass("Event", [("content", annotation)])(content)
    with pytest.raises(ConfigurationError, match="standard dataclass"):
        new_message("events", event, None, None)
