"""The copy of a statement encodes as the statement did, whatever happens to the original."""

import datetime as dt
import re
from collections import OrderedDict, UserDict, deque
from types import MappingProxyType

import bson
from bson import SON, Binary, Code, CodecOptions, DBRef, Int64, ObjectId
from bson.codec_options import TypeRegistry
from bson.raw_bson import RawBSONDocument
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from saferetry._engine.transaction.replay.snapshots import snapshot

CODEC = CodecOptions(type_registry=TypeRegistry(fallback_encoder=list))
SCALARS = st.sampled_from(
    [
        *(None, True, 1, 2**40, Int64(1), 1.0, -0.0, "", b"x", Binary(b"x", 128)),
        *(ObjectId(), dt.datetime(2024, 1, 1, tzinfo=dt.UTC), re.compile("a"), Code("f")),
        RawBSONDocument(bson.encode({"a": 1})),
    ]
)
NAMES = st.sampled_from(["b", "a", "_id", "$set"])


def containers(parts):
    mappings = st.dictionaries(NAMES, parts, max_size=3)
    lists = st.lists(parts, max_size=3)
    return st.one_of(
        *(mappings.map(kind) for kind in (dict, SON, OrderedDict, UserDict, MappingProxyType)),
        *(lists.map(kind) for kind in (list, tuple, deque)),
        parts.map(lambda part: DBRef("c", 1, extra=part)),
    )


def empty_everything(value):
    if isinstance(value, DBRef):
        empty_everything(value.extra)
    elif isinstance(value, dict | UserDict | MappingProxyType):
        empty_everything(list(value.values()))
    elif isinstance(value, list | tuple | deque):
        for part in value:
            empty_everything(part)
    if hasattr(type(value), "clear"):
        value.clear()


@settings(max_examples=200, deadline=None, database=None, suppress_health_check=list(HealthCheck))
@given(st.dictionaries(NAMES, st.recursive(SCALARS, containers, max_leaves=8), min_size=1))
def test_copy_keeps_the_bytes_of_a_statement_that_is_modified_later(statement):
    original = bson.encode(statement, codec_options=CODEC)
    copy = snapshot(statement, CODEC)
    empty_everything(statement)
    assert bson.encode(copy) == original
