"""What a handler can learn from a reply, in a form that a replay can compare."""

import pickle
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

import bson
from bson.codec_options import CodecOptions

from saferetry._client.driver.types import Document
from saferetry._engine.transaction.replay.order import DEFINED, Order, Path

# Any other field counts as visible, so an unknown one can only make the handler run again.
_METADATA = frozenset({"electionId", "operationTime", "opTime", "recoveryToken", "$clusterTime"})
_PLAIN_WRITE_REPLY = _METADATA | {"n", "nModified", "ok"}
_COUNTER = re.compile(r"n($|[A-Z])")  # `n`, `nDeleted` and so on
_MAX_SORTED_DOCUMENTS = 10  # sorting the fields of a larger batch would slow down every read


class Observation(NamedTuple):
    """Hashes of a reply.

    Attributes:
        exact: of all that a replay must reproduce as it is.
        unordered: the sum for the documents that the server may return in any order.
        first_id: of the first document's `_id`, if the fastest shard decides which that is.
    """

    exact: int
    unordered: int = 0
    first_id: int | None = None


def observe_reply(
    reply: Document, codec: CodecOptions[Any], order: Order = DEFINED
) -> Observation | None:
    """Return the hashes of a reply, or None if it cannot be compared."""
    if _PLAIN_WRITE_REPLY.issuperset(reply):  # the usual case needs no encoding
        return Observation(hash((reply.get("n"), reply.get("nModified"), reply.get("ok"))))
    content = visible_fields(reply)
    is_unordered = order.is_arbitrary
    try:
        if "value" in content:
            content["value"] = _with_sorted_fields(content["value"])
        if cursor := content.get("cursor"):
            batch = cursor.get("firstBatch", cursor.get("nextBatch"))
            if order.sets and isinstance(batch, list):
                batch = [_with_sorted_sets(document, order, codec) for document in batch]
            if isinstance(batch, list) and (is_unordered or len(batch) <= _MAX_SORTED_DOCUMENTS):
                batch = list(map(_with_sorted_fields, batch))
            if is_unordered and isinstance(batch, list):  # a raw batch is not
                first_id = None
                if batch and "firstBatch" in cursor and is_from_mongos(reply):
                    first_id = _hash({"_id": batch[0].get("_id")}, codec)
                total = sum(_hash(document, codec) for document in batch)
                return Observation(bool(cursor["id"]), total, first_id)
            content["cursor"] = [bool(cursor["id"]), batch]
        return Observation(_hash(content, codec))
    except Exception:  # noqa: BLE001 - pickling a custom type may raise anything
        return None


def visible_fields(reply: Document) -> dict[str, Any]:
    """Return a reply without the fields that describe the cluster."""
    return {name: reply[name] for name in sorted(reply) if name not in _METADATA}


def is_from_mongos(reply: Document) -> bool:
    """Return whether a reply within a transaction comes from a sharded cluster."""
    return "recoveryToken" in reply


def may_be_from_another_shard(before: Observation | None, now: Observation | None) -> bool:
    """Return whether two first batches may differ only because another shard answered first."""
    if before is None or now is None or None in (before.first_id, now.first_id):
        return False
    return before.first_id != now.first_id and before.unordered != now.unordered


def may_have_written(reply: Document) -> bool:
    """Return False only if the reply to a write shows that it matched no document."""
    if reply.get("n"):
        return True
    fields = {**reply, **reply.get("lastErrorObject", {})}
    counts = [value for name, value in fields.items() if _COUNTER.match(name)]
    return any(counts) or not counts


def _with_sorted_fields(document: Any) -> Any:
    """Ignore the order of fields: an upsert copies those of its filter in varying order."""
    return dict(sorted(document.items())) if isinstance(document, dict) else document


def _with_sorted_sets(document: Any, order: Order, codec: CodecOptions[Any]) -> Any:
    """Return a copy in which the arrays without a defined order have a canonical one."""
    for path in sorted(order.sets, key=len, reverse=True):  # inner ones first
        document = _sorted_at(document, path, codec)
    return document


def _sorted_at(value: Any, path: Path, codec: CodecOptions[Any]) -> Any:
    if isinstance(value, list) and not path:
        return sorted(value, key=lambda element: _hash({"": element}, codec))
    if isinstance(value, list) and path[0] is None:
        return [_sorted_at(element, path[1:], codec) for element in value]
    if isinstance(value, Mapping) and path and path[0] in value:
        return {**value, path[0]: _sorted_at(value[path[0]], path[1:], codec)}
    return value


def _hash(document: Document, codec: CodecOptions[Any]) -> int:
    try:
        return hash(bson.encode(document, codec_options=codec))
    except Exception:  # noqa: BLE001 - a type decoder has returned a custom type
        return hash(pickle.dumps(document))
