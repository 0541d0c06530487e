"""Conversion of a handler's result to the form in which it is stored."""

from __future__ import annotations

import re
from typing import Any

import bson
from bson.binary import UuidRepresentation
from bson.codec_options import CodecOptions
from bson.errors import BSONError

from saferetry._driver.types import AnyClient
from saferetry.errors import ConfigurationError

# Most values have one of these immutable types, and need neither copying nor converting.
SCALAR_TYPES = frozenset({str, int, float, bool, bytes, type(None)})

UNENCODABLE = (BSONError, OverflowError, ValueError, RecursionError)


def codec_of(client: AnyClient) -> CodecOptions[Any]:
    """Return the client's codec options, with a UUID representation if it has none."""
    options = client.codec_options
    if options.uuid_representation:
        return options
    return options.with_options(uuid_representation=UuidRepresentation.STANDARD)


def as_stored(result: Any, handler: str, client: AnyClient) -> Any:
    """Return a result after a BSON round trip, so that first and repeated calls get equal values.

    A PyMongo write result becomes None.

    Raises:
        ConfigurationError: the result cannot be encoded. The message names its type.
    """
    if type(result).__module__ == "pymongo.results":
        return None
    codec = codec_of(client)
    try:
        encoded = bson.encode({"result": result}, codec_options=codec)
        return bson.decode(encoded, codec_options=codec)["result"]
    except UNENCODABLE as exc:
        raise ConfigurationError(
            f"{handler} returned a {describe_type(result, exc)}, which MongoDB cannot store for "
            "repeated calls: return plain values. Nothing was committed"
        ) from None  # the original message contains the value


def describe_type(value: object, exc: Exception) -> str:
    """Name the type of a value that BSON could not encode, and that of the offending part."""
    name = type(value).__name__
    part = re.search(r"of type: <class '([\w.]+)'>", str(exc))
    if part is None or part[1].endswith(name):
        return name
    return f"{name} with a {part[1]} in it"
