"""Lets saferetry encode a write before the driver does, without changing what is sent.

An application's BSON encoder may use up the value that it gets, as `fallback_encoder=list` does
with a generator or with any wrapper of one. Nothing tells such a value from a harmless one. So the
call that saferetry makes counts as the driver's next call for that value, which gets its result.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, TypeAlias

import bson
from bson.codec_options import CodecOptions, DatetimeConversion, TypeRegistry
from bson.raw_bson import RawBSONDocument

from saferetry._driver.types import AnyCollection

# What these options decode is encoded to the same bytes again, under any options.
LOSSLESS = CodecOptions(RawBSONDocument, datetime_conversion=DatetimeConversion.DATETIME_MS)


def has_encoders(codec: CodecOptions[Any]) -> bool:
    """Return whether the application converts any classes that BSON lacks."""
    registry = codec.type_registry
    return bool(registry._encoder_map) or registry._fallback_encoder is not None


def writing_with(collection: AnyCollection, registry: TypeRegistry) -> AnyCollection:
    """Return a copy of a collection whose updates and deletes are encoded with a registry."""
    twin = object.__new__(type(collection))  # `with_options` would drop a subclass
    vars(twin).update(vars(collection))
    codec = collection._write_response_codec_options
    twin._write_response_codec_options = codec.with_options(type_registry=registry)
    return twin


class SharedEncoders:
    """The encoders of one operation. Not thread-safe.

    Attributes:
        for_driver: the registry with which the driver must encode the operation. It has the
            application's own encoders until `for_preview` is first used.
    """

    def __init__(self, codec: CodecOptions[Any]) -> None:
        self._codec = codec
        self.for_driver = copy.copy(codec.type_registry)

    @cached_property
    def for_preview(self) -> CodecOptions[Any]:
        """Options that keep the encoded form of each custom value for the driver."""
        previews: _Previews = {}
        registry = self.for_driver
        registry._encoder_map = {
            python_type: partial(_hand_over, previews, encoder)
            for python_type, encoder in registry._encoder_map.items()
        }
        if registry._fallback_encoder is not None:
            registry._fallback_encoder = partial(_hand_over, previews, registry._fallback_encoder)
        previewing = TypeRegistry(fallback_encoder=partial(_preview, previews, self._codec))
        return self._codec.with_options(type_registry=previewing)


@dataclass(slots=True)
class _Preview:
    """A custom value as BSON, which is compact, and which its encoder can no longer change."""

    value: object  # keeps its `id` from being reused
    encoded: bytes | Exception  # after an error, a second call might succeed with what is left

    def result(self) -> object:
        if isinstance(self.encoded, Exception):
            raise self.encoded
        return RawBSONDocument(self.encoded, LOSSLESS)["value"]


_Previews: TypeAlias = dict[int, _Preview]  # by the `id` of the value


def _preview(previews: _Previews, codec: CodecOptions[Any], value: object) -> object:
    """Return what the driver will get for a value."""
    if id(value) not in previews:
        encoded: bytes | Exception
        try:
            encoded = bson.encode({"value": value}, codec_options=codec)
        except Exception as exc:  # noqa: BLE001 - `result` raises it
            encoded = exc
        previews[id(value)] = _Preview(value, encoded)
    return previews[id(value)].result()


def _hand_over(previews: _Previews, encoder: Callable[[Any], object], value: object) -> object:
    """Encode for the driver. A preview serves once, since the next call's result may differ."""
    preview = previews.pop(id(value), None)
    return encoder(value) if preview is None else preview.result()
