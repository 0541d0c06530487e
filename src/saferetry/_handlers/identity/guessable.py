"""Finds the secrets among a call's arguments that someone could guess from a fast hash.

A stretched fingerprint depends on what is found, so these rules are part of the stored format.
Two calls with equal fingerprints must have equal secrets: a tuple counts as a list, for example.

Only the program decides what is a secret, by a type or by a name in its source. If the key of a
dict or an extra field counted, anyone who sends a request could make it compute a slow hash.
"""

from collections import deque
from collections.abc import Iterator, Mapping
from enum import Enum
from functools import lru_cache
from typing import Any
from uuid import UUID

from bson import CodecOptions, ObjectId
from bson.binary import UUID_SUBTYPE, Binary

from saferetry._handlers.identity.canonical import encode
from saferetry._handlers.identity.values import content_of, declared_names_of
from saferetry._values.models import is_model, is_secret

PASSWORD = "password"  # noqa: S105 - a name that contains this, in any case, marks a secret

_MAX_GUESSABLE = 31  # characters or bytes; anything longer is a token, or already a hash


@lru_cache(maxsize=1024)
def password_fields_of(kind: type) -> tuple[str, ...]:
    """Return the fields that a model's class declares, and whose names mark them as secrets."""
    return tuple(name for name in declared_names_of(kind) if PASSWORD in name.lower())


def guessable_text_in(value: object, *, normal: bool) -> Iterator[bytes]:
    """Yield the short strings and bytes in the exact or the normal form of a value."""
    for leaf in _leaves_of(value, normal=normal):
        if isinstance(leaf, str | bytes) and 0 < len(leaf) <= _MAX_GUESSABLE:
            yield str.encode(leaf) if isinstance(leaf, str) else bytes(leaf)


def guessable_values_in(
    secret: object, *, normal: bool, codec: CodecOptions[Any]
) -> Iterator[bytes]:
    """Yield the short text in a declared secret, and also its other values, such as a PIN."""
    yield from guessable_text_in(secret, normal=normal)
    for leaf in _leaves_of(secret, normal=normal):
        if not isinstance(leaf, str | bytes | ObjectId | UUID | None):
            yield encode("secret", leaf, normal=normal, codec=codec)


def _leaves_of(value: Any, *, normal: bool) -> Iterator[object]:
    if isinstance(value, Enum):
        parts = [value.value]
    elif isinstance(value, Mapping):
        parts = [value[key] for key in value]
    elif isinstance(value, list | tuple | set | frozenset | deque):
        parts = list(value)
    elif is_model(value):
        parts = list(content_of(value, normal=normal).values())
    elif is_secret(value):
        parts = [value.get_secret_value()]
    elif isinstance(value, Binary) and value.subtype == UUID_SUBTYPE:
        parts = []  # PyMongo reads a UUID so by default, and the two have one fingerprint
    else:
        yield value
        return
    for part in parts:
        yield from _leaves_of(part, normal=normal)
