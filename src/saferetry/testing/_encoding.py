"""Applies codec options to mongomock, which stores Python's objects instead of BSON.

A value that PyMongo cannot encode causes only a warning, because the production client may have
codec options that the test has not given to its mock.
"""

from __future__ import annotations

import inspect
import warnings
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any

import bson
from bson.binary import STANDARD
from bson.codec_options import DEFAULT_CODEC_OPTIONS, CodecOptions
from bson.errors import BSONError

from saferetry._driver.arguments import documents_in
from saferetry._driver.types import Document

_ENCODING_ERRORS = (BSONError, OverflowError, ValueError)

_codec: ContextVar[CodecOptions[Any]] = ContextVar(
    "saferetry_mock_codec", default=DEFAULT_CODEC_OPTIONS
)


def encode_leniently(document: Document, *, check_keys: bool = False) -> bytes:
    """Encode for mongomock's own validation, with the running operation's types and with UUIDs."""
    codec = _codec.get().with_options(uuid_representation=STANDARD)
    return bson.encode(document, check_keys, codec)


@contextmanager
def checking_values(arguments: list[object], codec: CodecOptions[Any]) -> Iterator[None]:
    """Run an operation, and warn if mongomock has accepted arguments that PyMongo would refuse."""
    token = _codec.set(codec)
    try:
        yield
    finally:
        _codec.reset(token)
    try:
        for document in documents_in(arguments):
            bson.encode(document, codec_options=codec)
    except _ENCODING_ERRORS as exc:
        warn_of_difference(
            "cannot encode this operation. Convert the value, such as a date to a datetime or a "
            "Decimal to a Decimal128. If your production client has codec options, such as "
            'uuidRepresentation="standard" or a type_registry, pass them to the mock too. '
            f"PyMongo says: {exc}"
        )


def decoded(result: object, codec: CodecOptions[Any] | None) -> object:
    """Give a document that was read the class, time zone and custom types that the codec names."""
    if codec is None or not isinstance(result, dict):
        return result
    has_custom_types = codec.type_registry != DEFAULT_CODEC_OPTIONS.type_registry
    if has_custom_types or codec.tzinfo or codec.document_class is not dict:
        with suppress(*_ENCODING_ERRORS):  # its write has warned, or had other options
            return bson.decode(bson.encode(result, codec_options=codec), codec)
    return result


def warn_of_difference(what: str) -> None:
    """Warn, at the caller's line, of what a real client does instead."""
    level = 1
    frame = inspect.currentframe()
    while frame and frame.f_globals.get("__name__", "").startswith(("saferetry.", "contextlib")):
        frame = frame.f_back
        level += 1
    warnings.warn(f"Unlike the mock, a real client {what}", UserWarning, stacklevel=level)
