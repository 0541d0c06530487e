"""Lets saferetry encode a write before the driver does, without changing what is sent.

An application's BSON encoder may use up the value that it gets, as `fallback_encoder=list` does
with a generator or with any wrapper of one. Nothing tells such a value from a harmless one. So the
call that saferetry makes counts as the driver's next call for that value, which gets its result.
"""

from __future__ import annotations

import copy
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from typing import Any

from bson.codec_options import CodecOptions, TypeEncoder, TypeRegistry


def has_encoders(codec: CodecOptions[Any]) -> bool:
    """Return whether the application converts any classes that BSON lacks."""
    registry = codec.type_registry
    return bool(registry._encoder_map) or registry._fallback_encoder is not None


class SharedEncoders:
    """The encoders of one operation. Not thread-safe.

    Attributes:
        for_driver: the options with which the driver must encode the operation. They have the
            application's own encoders until `for_inspection` is first used.
    """

    def __init__(self, codec: CodecOptions[Any]) -> None:
        self.for_driver = codec.with_options(type_registry=copy.copy(codec.type_registry))

    @cached_property
    def for_inspection(self) -> CodecOptions[Any]:
        """Options whose encoders keep their results for the driver."""
        registry = self.for_driver.type_registry
        encoders = [
            _EarlyEncoder(each.transform_python, each.python_type)
            for each in registry.codecs
            if isinstance(each, TypeEncoder)
        ]
        # A new dict, because the present one belongs to the application's registry too.
        registry._encoder_map = registry._encoder_map | {
            each.python_type: each.hand_over for each in encoders
        }
        fallback = None
        if registry._fallback_encoder is not None:
            early = _EarlyEncoder(registry._fallback_encoder, object)
            registry._fallback_encoder = early.hand_over
            fallback = early.transform_python
        # The last encoder of a type prevails. The application's codecs stay for their decoders.
        inspecting = TypeRegistry([*registry.codecs, *encoders], fallback)
        return self.for_driver.with_options(type_registry=inspecting)


@dataclass(slots=True)
class _Call:
    """A finished call of an encoder."""

    value: object  # keeps its `id` from being reused
    result: object = None
    error: Exception | None = None  # a second call might succeed with the rest of the value

    def outcome(self) -> object:
        if self.error is not None:
            raise self.error
        return self.result


class _EarlyEncoder(TypeEncoder):
    """Calls one of the application's encoders ahead of the driver."""

    def __init__(self, encode: Callable[[Any], object], python_type: type) -> None:
        self._encode = encode
        self._python_type = python_type
        self._calls: dict[int, _Call] = {}  # by the `id` of the value

    @property
    def python_type(self) -> type:
        return self._python_type

    def transform_python(self, value: object) -> object:
        """Return what the driver will get for a value."""
        if id(value) not in self._calls:
            try:
                self._calls[id(value)] = _Call(value, _copy_containers(self._encode(value)))
            except Exception as exc:  # noqa: BLE001 - `outcome` raises it
                self._calls[id(value)] = _Call(value, error=exc)
        return self._calls[id(value)].outcome()

    def hand_over(self, value: object) -> object:
        """Encode for the driver. A result serves once, since the next call's may differ."""
        call = self._calls.pop(id(value), None)
        return self._encode(value) if call is None else call.outcome()


def _copy_containers(result: object) -> object:
    """Keep a result as it is now, even if the encoder fills the same list or dict again."""
    if type(result) is dict:
        return {name: _copy_containers(part) for name, part in result.items()}
    if type(result) is list:
        return [_copy_containers(part) for part in result]
    return result
