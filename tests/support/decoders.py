"""Type decoders that change every value which saferetry keeps in its own documents."""

from bson import ObjectId, Timestamp
from bson.codec_options import TypeDecoder, TypeRegistry


def decoder(kind, transform):
    members = {"bson_type": kind, "transform_bson": staticmethod(transform)}
    return type("Decoder", (TypeDecoder,), members)()


DISTORTING_REGISTRY = TypeRegistry(
    [
        decoder(ObjectId, str),
        decoder(Timestamp, str),
        decoder(bytes, bytes.hex),
        decoder(str, str.upper),
    ]
)
