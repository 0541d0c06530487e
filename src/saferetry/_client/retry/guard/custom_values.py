"""Compares the values that BSON lacks by their class and state, without their encoders.

An encoder may consume its value, as `fallback_encoder=list` does with any wrapper of a generator.
So may a class's rules for pickling: those of Django's `QuerySet` run its query. And `==` would take
an object that a loop fills anew for the same value.
"""

import hashlib
import marshal
import os
import pickle
from collections.abc import Iterator, MappingView
from pathlib import PurePath
from types import FunctionType, NoneType
from typing import Any

from bson.codec_options import CodecOptions, TypeRegistry

from saferetry._base.objects import content_of, dict_of, native_base_of, pairs_of, slots_of
from saferetry._client.driver.encoders import has_encoders

_MAX_PARTS = 10_000  # objects in one value, which may lead to the whole application
_SCALARS = frozenset({str, int, float, bool, bytes, NoneType})
_MARSHAL_VERSION = 2  # later ones record which equal strings are one object


def without_encoders(codec: CodecOptions[Any]) -> CodecOptions[Any]:
    """Return options that encode the custom values of one write as digests of their state."""
    if not has_encoders(codec):
        return codec
    return codec.with_options(type_registry=TypeRegistry(fallback_encoder=_StateReader().encode))


class _StateReader:
    """Reads each object once, however many values of a write share it."""

    def __init__(self) -> None:
        self._read: dict[int, tuple[object, bytes]] = {}  # holding an object reserves its `id`

    def encode(self, value: object) -> bytes:
        """Return a digest. That of an unreadable value makes its write differ from all others."""
        try:
            return self._digest(value, depth=0, limit=len(self._read) + _MAX_PARTS)
        except Exception:  # noqa: BLE001 - a built-in class may raise anything to hide its state
            return os.urandom(16)

    def _digest(self, value: object, depth: int, limit: int) -> bytes:
        if id(value) not in self._read:
            if len(self._read) >= limit:
                raise ValueError("the value has too many parts")
            self._read[id(value)] = value, b"%d" % depth  # for the parts that refer back to it
            state: list[Any] = [
                each if type(each) in _SCALARS else [self._digest(each, depth + 1, limit)]
                for each in _state_of(value)
            ]
            encoded = marshal.dumps([type.__repr__(type(value)), state], _MARSHAL_VERSION)
            self._read[id(value)] = value, hashlib.blake2b(encoded, digest_size=16).digest()
        return self._read[id(value)][1]


def _state_of(value: Any) -> list[object]:
    kind: type = type(value)  # unlike `isinstance`, this does not evaluate a lazy proxy
    base = native_base_of(kind)
    if issubclass(kind, Iterator):  # which includes files
        raise TypeError("only reading an iterator would show its items")
    if issubclass(kind, type | PurePath):  # these fill caches
        return [str(value)]
    if kind is FunctionType:
        return [pickle.dumps(value)]  # its name, or an error if that does not identify it
    if issubclass(base, MappingView):
        return list(value)
    slots = [(slot.__name__, member) for slot, member in slots_of(value).items()]
    attributes = [each for pair in pairs_of(dict_of(value)) + slots for each in pair]
    if base is object and not attributes:
        return [id(value)]  # a sentinel has nothing but its identity
    return [len(attributes), *attributes, *content_of(value)]
