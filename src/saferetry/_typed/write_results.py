"""Takes PyMongo's write results apart, so that their constructors can rebuild them."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from pymongo.results import (
    BulkWriteResult,
    ClientBulkWriteResult,
    DeleteResult,
    InsertManyResult,
    InsertOneResult,
    UpdateResult,
)

WRITE_RESULTS = (
    BulkWriteResult,
    ClientBulkWriteResult,
    DeleteResult,
    InsertManyResult,
    InsertOneResult,
    UpdateResult,
)


def arguments_of(result: Any) -> list[object]:
    """Return the constructor's arguments for one of `WRITE_RESULTS`."""
    match result:
        case InsertOneResult():
            return [result.inserted_id, result.acknowledged]
        case InsertManyResult():
            return [result.inserted_ids, result.acknowledged]
        case DeleteResult():
            return [_without_signature(result.raw_result), result.acknowledged]
        case UpdateResult():
            reply = _without_signature(result.raw_result or {})
            in_client_bulk = "idx" in reply
            return [reply, result.acknowledged, in_client_bulk]
        case ClientBulkWriteResult():
            return [result.bulk_api_result, result.acknowledged, result.has_verbose_results]
        case _:
            return [result.bulk_api_result, result.acknowledged]


def _without_signature(reply: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in reply.items() if name != "$clusterTime"}
