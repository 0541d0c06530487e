"""Codecs for an annotation, without a handler or a server."""

from saferetry._values.codec import ValueCodec
from saferetry.testing import MockClient


def codec(annotation, name="return"):
    def function(value): ...

    function.__annotations__ = {name: annotation}
    return ValueCodec(function, name=name, subject="the value")


def stored(annotation, value):
    return codec(annotation).encode(value, MockClient())


def read_back(value, *, stored_as, read_as=None, name="return"):
    """Store a value under one annotation, and read it under the same or another."""
    encoded = stored(stored_as, value)
    return codec(read_as or stored_as, name).decode(encoded.plain, encoded.typed)
