"""The tables of annotations, decoders and messages. Each combination of them is tried."""

import dataclasses
import json
from collections.abc import Mapping, Sequence
from datetime import datetime
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NotRequired, TypeVar

from google.protobuf import json_format
from google.protobuf.struct_pb2 import Struct
from pydantic import BaseModel, ConfigDict, Field, PositiveInt
from typing_extensions import TypeAliasType, TypedDict

from tests.compatibility.comparison.corpus.payloads import AttributeDict

T = TypeVar("T")


class Order(BaseModel):
    id: str
    cents: PositiveInt


class StrictOrder(BaseModel):
    model_config = ConfigDict(strict=True)

    id: str
    cents: int
    at: datetime | None = None


class Charge(BaseModel):
    kind: Literal["charge"]
    cents: Decimal


class Refund(BaseModel):
    kind: Literal["refund"]
    cents: Decimal


class Page(BaseModel, Generic[T]):
    data: T


@dataclasses.dataclass
class Line:
    id: str
    cents: int = 0


@dataclasses.dataclass
class Box(Generic[T]):
    data: T


class Deleted(TypedDict):
    id: str


class Priced(TypedDict):
    id: str
    cents: Annotated[int, Field(gt=0)]
    at: NotRequired[datetime]


class Anything(TypedDict, total=False):
    note: str


class Wrapped(TypedDict):
    data: Order


class Envelope(TypedDict, Generic[T]):
    data: T


ANNOTATIONS = {
    "str": str,
    "dict": dict[str, Any],
    "model": Order,
    "strict model": StrictOrder,
    "dataclass": Line,
    "optional model": Order | None,
    "alias": TypeAliasType("Event", Order | Line),
    "tagged union": Annotated[Charge | Refund, Field(discriminator="kind")],
    "model or dict": Order | dict,
    "model or mapping of texts": Order | Mapping[str, str],
    "model or list": Order | list[Order],
    "TypedDict": Deleted,
    "model or TypedDict": Order | Deleted,
    "TypedDict or dataclass": Deleted | Line,
    "model or constrained TypedDict": Refund | Priced,
    "model or partial TypedDict": Order | Anything,
    "model in a TypedDict": Wrapped,
    "model in a generic TypedDict": Envelope[Order],
    "model in a generic model": Page[Order],
    "model in a generic dataclass": Box[Order],
    "list of models": list[Order],
    "list of models or TypedDicts": list[Order | Deleted],
    "constrained list": Annotated[list[Order | Deleted], Field(max_length=1)],
    "sequence of dataclasses": Sequence[Line],
    "dict of models": dict[str, Order],
}

DECODERS = {
    "no decoder": None,
    "json.loads": json.loads,
    "dicts with attributes": lambda data: json.loads(data, object_hook=AttributeDict),
    "Protobuf": lambda data: json_format.Parse(data, Struct()),
}

_ORDER = {"id": "7", "cents": 30}
_DOCUMENTS = {
    "order": _ORDER,
    "order with a further key": {**_ORDER, "shop": "north"},
    "order with a time": {**_ORDER, "at": "2026-01-01T00:00:00Z"},
    "number as text": {"id": "7", "cents": "30"},
    "negative number": {"id": "7", "cents": -30},
    "only an ID": {"id": "7"},
    "ID with a further key": {"id": "7", "reason": "fraud"},
    "refund": {"kind": "refund", "cents": 30},
    "wrapped order": {"data": _ORDER},
    "wrapped nonsense": {"data": {"id": 7}},
    "list": [_ORDER, {"id": "8"}],
}
MESSAGES = {
    **{name: json.dumps(document).encode() for name, document in _DOCUMENTS.items()},
    "malformed": b"{",
    "tombstone": None,
}
