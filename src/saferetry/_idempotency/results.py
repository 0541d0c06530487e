"""A call's result in its idempotency record."""

from __future__ import annotations

from typing import Any

from saferetry._driver.types import AnyClient, Document
from saferetry._identity.call import DETAILS_FIELD, CallIdentity
from saferetry._typed.codec import Encoded

_TYPED_FIELD = "result_v2"


def prepare_result(identity: CallIdentity, returned: Any, client: AnyClient) -> tuple[Any, Any]:
    """Return what the caller gets, which is what repeated calls will get, and what is saved.

    Raises:
        ConfigurationError: the result cannot be stored.
    """
    if identity.result_codec is None:  # a batch's offset
        return returned, returned
    encoded = identity.result_codec.encode(returned, client)
    return encoded.value, encoded


def result_fields(result: Encoded) -> dict[str, object]:
    """Return the fields of the record that hold a result."""
    if result.typed is None:
        return {"result": result.plain}
    return {"result": result.plain, _TYPED_FIELD: result.typed}


def load_result(identity: CallIdentity, record: Document) -> Any:
    """Return the result in a record.

    Raises:
        StoredValueError: it does not fit the handler's return annotation.
    """
    codec = identity.result_codec
    plain = record.get("result")
    if codec is None:
        return plain
    if DETAILS_FIELD in record or _TYPED_FIELD in record:
        return codec.decode(plain, record.get(_TYPED_FIELD))
    return codec.decode_unchecked(plain)  # written by release 0.2
