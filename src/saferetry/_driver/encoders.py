"""Lets saferetry encode a write before the driver does, without changing what is sent.

An application's BSON encoder may use up the value that it gets, as `fallback_encoder=list` does
with a generator or with any wrapper of one. Nothing tells such a value from a harmless one. So the
call that saferetry makes, a *preview*, counts as the driver's next call for that value.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any, NoReturn, TypeAlias

import bson
from bson.codec_options import CodecOptions, DatetimeConversion, TypeRegistry
from bson.errors import InvalidDocument
from bson.raw_bson import RawBSONDocument

Encoder: TypeAlias = Callable[[Any], object]
_Wrapper: TypeAlias = Callable[[Encoder, object], object]  # is called in place of the encoder

# What these options decode is encoded to the same bytes again.
LOSSLESS = CodecOptions(RawBSONDocument, datetime_conversion=DatetimeConversion.DATETIME_MS)


def has_encoders(codec: CodecOptions[Any]) -> bool:
    """Return whether the application converts any classes that BSON lacks."""
    registry = codec.type_registry
    return bool(registry._encoder_map) or registry._fallback_encoder is not None


def has_own_encoder(value: object, codec: CodecOptions[Any]) -> bool:
    """Return whether the application has registered an encoder for a value's class."""
    return type(value) in codec.type_registry._encoder_map


def with_wrapped_encoders(codec: CodecOptions[Any], wrapper: _Wrapper) -> CodecOptions[Any]:
    """Return options that pass each custom value, and its encoder, to a function."""
    registry = copy.copy(codec.type_registry)
    _wrap_encoders(registry, wrapper)
    return codec.with_options(type_registry=registry)


def _wrap_encoders(registry: TypeRegistry, wrapper: _Wrapper) -> None:
    registry._encoder_map = {
        python_type: partial(wrapper, encoder)
        for python_type, encoder in registry._encoder_map.items()
    }
    if registry._fallback_encoder is not None:
        registry._fallback_encoder = partial(wrapper, registry._fallback_encoder)


class EncodingConnection:
    """Stands in for the driver's connection, and encodes its commands with another registry."""

    def __init__(self, conn: Any, registry: TypeRegistry) -> None:
        self._wrapped_connection = conn
        self._type_registry = registry

    def __getattr__(self, name: str) -> Any:
        return getattr(self._wrapped_connection, name)

    def command(self, *args: Any, **kwargs: Any) -> Any:
        """Run a command; the async client returns an awaitable."""
        if (codec := kwargs.get("codec_options")) is not None:
            kwargs["codec_options"] = codec.with_options(type_registry=self._type_registry)
        return self._wrapped_connection.command(*args, **kwargs)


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
        """Options whose encoders keep their results for the driver."""
        previews = _Previews(self._codec)
        _wrap_encoders(self.for_driver, previews.hand_over)
        return with_wrapped_encoders(self._codec, previews.preview)


@dataclass(slots=True)
class _Call:
    """A finished call of an encoder."""

    value: object  # keeps its `id` from being reused
    result: object = None
    encoded: bytes | None = None  # in place of `result`
    error: Exception | None = None  # a second call might succeed with the rest of the value

    def outcome(self) -> object:
        if self.error is not None:
            raise self.error
        if self.encoded is not None:
            return RawBSONDocument(self.encoded, LOSSLESS)["result"]
        return self.result


class _Previews:
    """The calls whose outcome the driver has yet to get."""

    def __init__(self, codec: CodecOptions[Any]) -> None:
        self._plain_codec = with_wrapped_encoders(codec, _reject)
        self._calls: dict[tuple[int, int], _Call] = {}  # by the `id`s of encoder and value

    def preview(self, encoder: Encoder, value: object) -> object:
        """Return what the driver will get for a value."""
        key = id(encoder), id(value)
        if key not in self._calls:
            try:
                self._calls[key] = self._record(value, encoder(value))
            except Exception as exc:  # noqa: BLE001 - `outcome` raises it
                self._calls[key] = _Call(value, error=exc)
        return self._calls[key].outcome()

    def hand_over(self, encoder: Encoder, value: object) -> object:
        """Encode for the driver. A preview serves once, since the next call's result may differ."""
        call = self._calls.pop((id(encoder), id(value)), None)
        return encoder(value) if call is None else call.outcome()

    def _record(self, value: object, result: object) -> _Call:
        """Keep a result as it is now, because the encoder may fill the same container again.

        As BSON, it takes a fraction of the memory. Custom values in it need their own previews.
        """
        if not _is_array(result) and not self._is_document(result):
            return _Call(value, result)
        try:
            encoded = bson.encode({"result": result}, codec_options=self._plain_codec)
        except (_CustomValueError, InvalidDocument):  # the driver reports the latter itself
            return _Call(value, self._copy_containers(result))
        return _Call(value, encoded=encoded)

    def _copy_containers(self, value: Any) -> object:
        if _is_array(value):
            return [self._copy_containers(part) for part in value]
        if self._is_document(value) and not isinstance(value, RawBSONDocument):
            return {name: self._copy_containers(part) for name, part in value.items()}
        return value

    def _is_document(self, value: object) -> bool:
        return isinstance(value, Mapping) and not has_own_encoder(value, self._plain_codec)


def _is_array(value: object) -> bool:
    """A proxy of a list passes `isinstance`, but the driver gives it to an encoder."""
    return issubclass(type(value), list | tuple)


class _CustomValueError(Exception):
    """A value needs one of the application's encoders."""


def _reject(_encoder: Encoder, _value: object) -> NoReturn:
    raise _CustomValueError
