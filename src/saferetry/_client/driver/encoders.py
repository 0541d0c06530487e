"""What saferetry needs to know about an application's BSON encoders."""

from typing import Any

from bson.codec_options import CodecOptions


def has_encoders(codec: CodecOptions[Any]) -> bool:
    """Return whether the application converts any classes that BSON lacks."""
    registry = codec.type_registry
    return bool(registry._encoder_map) or registry._fallback_encoder is not None


def has_own_encoder(value: object, codec: CodecOptions[Any]) -> bool:
    """Return whether the application has registered an encoder for a value's class."""
    return type(value) in codec.type_registry._encoder_map
