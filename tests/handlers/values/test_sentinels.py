"""A sentinel is stored if the annotation or a field's default says which one it is."""

from dataclasses import dataclass
from decimal import Decimal

import pytest
from pydantic import BaseModel
from pydantic_core import MISSING
from typing_extensions import sentinel

from saferetry._worker.outbox.messages import new_message
from saferetry.errors import ConfigurationError, StoredValueError
from tests.handlers.values.storing import read_back, stored
from tests.support.driving import done

pytestmark = pytest.mark.filterwarnings("ignore:.* is not a Python type")  # says Pydantic

UNSET = sentinel("UNSET")
NOT_FOUND = sentinel("NOT_FOUND", repr="<none>")


class Patch(BaseModel):
    email: str | MISSING | None = MISSING


@dataclass
class Change:
    price: Decimal
    email: str | UNSET | None = UNSET


@dataclass
class Update:
    cents: int
    email: str | MISSING = MISSING


type Lookup = Change | NOT_FOUND


async def test_a_declared_sentinel_is_a_result(service):
    @service.once()
    async def find(key) -> Decimal | UNSET | NOT_FOUND:
        await service.insert(key)
        return {"u": UNSET, "n": NOT_FOUND, "d": Decimal(1)}[key]

    results = [await done(find(key)) for key in "undund"]
    assert (results, service.runs) == ([UNSET, NOT_FOUND, Decimal(1)] * 2, 3)


@pytest.mark.parametrize("name", ["return", "value"])
@pytest.mark.parametrize(
    ("annotation", "value"),
    [
        (Lookup, NOT_FOUND),
        (str | MISSING, MISSING),
        (Patch, Patch()),
        (Patch, Patch(email=None)),
        (Change, Change(Decimal(1))),
        (dict[str, list[Change]], {"a": [Change(Decimal(1)), Change(Decimal(2), None)]}),
    ],
    ids=str,
)
def test_a_sentinel_comes_back_as_itself(annotation, value, name):
    assert read_back(value, stored_as=annotation, name=name) == value


def test_a_sentinel_that_is_not_the_default_is_refused():
    with pytest.raises(ConfigurationError, match="cannot be stored"):
        stored(Change, Change(Decimal(1), NOT_FOUND))


def test_a_sentinel_that_is_no_longer_declared_does_not_come_back_as_text():
    with pytest.raises(StoredValueError, match="sentinel UNSET is not among"):
        read_back(UNSET, stored_as=str | UNSET, read_as=str | NOT_FOUND)


def test_a_published_dataclass_leaves_out_a_missing_field_as_a_model_does():
    assert new_message("events", Update(5), None, None)["value"] == b'{"cents":5}'
