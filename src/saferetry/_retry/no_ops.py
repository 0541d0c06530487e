"""Makes the resend of an ordered bulk write safe although some operations changed nothing.

The server deduplicates only statements that had an effect. The others would run again and see the
changes of their successors. A probe under the same `txnNumber` tells them apart: it cannot write,
and the server answers the executed statement ids from the session's history.

A statement is also missing from that history if it was rolled back. A rollback removes the end of
one replica set's oplog, so a gap proves a no-op only if a later statement was durably executed on
the same replica set. Shards roll back separately, and mongos goes on after a write concern error.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

import bson
from pymongo.errors import WriteError

from saferetry._base.error_codes import Code, classify
from saferetry._base.steps import Steps
from saferetry._driver.bulk import Namespace, WriteOperation, write_errors_in
from saferetry._driver.resend import Resend, UnsafeResendError, bulk_write_op
from saferetry._driver.types import Command, Document
from saferetry._retry.document_keys import Keys, group_by, keys_of, shared_fields
from saferetry._retry.reordering import OrderCheck, depends_on_order
from saferetry._retry.shard_targeting import NO_CHANGE, has_shard_key

NO_MATCH: Mapping[str, object] = {"_id": {"$in": []}}

_PROBE_SIZE = 1_000  # statements; their filters must fit into one command
_WRITE_OVERHEAD = 64  # bytes that `bulkWrite` adds to a statement, at most
_COMMAND_OVERHEAD = 2**20  # bytes allowed for the rest of a message
_NO_HISTORY = "the server did not tell which operations of the bulk write it has applied"
_UNEXPLAINED_GAP = (
    "an operation has either changed nothing or been rolled back on its shard, and a later one may "
    "have changed the same document: filter all operations by `_id` or by the whole shard key, or "
    "run the write in a handler with @app.once"
)


@dataclass(frozen=True, slots=True)
class _Chain:
    """Operations on one collection that may concern the same document.

    Attributes:
        indexes: their statement ids, in ascending order.
        key: a filter for what they have in common, if they may run on different shards.
    """

    indexes: list[int]
    key: Document | None = None


def neutralize_no_ops(resend: Resend, order: OrderCheck) -> Steps[None]:
    """Keep an operation that changed nothing from seeing the change of a later one.

    Raises:
        UnsafeResendError: that is not possible, or it has happened already.
    """
    bulk = resend.operation.bulk
    if bulk is None or not bulk.is_ordered or not depends_on_order(resend.command):
        return
    bulk.restore_statements()  # an earlier resend's evidence may have been rolled back since
    writes = resend.writes
    keys = keys_of(writes, resend.operation.codec_options)
    chains = yield from _chains_of(resend, writes, keys)
    if not chains:
        return
    executed = yield from _executed_statements(resend, writes)
    yield from order.examine(resend, writes, keys, executed)
    no_ops = yield from _proven_no_ops(resend, writes, chains, executed)
    _check_size(resend, writes[: max(executed, default=-1) + 1], no_ops)
    for index, no_op in no_ops.items():
        resend.replace(index, no_op)


def _chains_of(
    resend: Resend, writes: Sequence[WriteOperation], all_keys: Keys
) -> Steps[list[_Chain]]:
    """Return the operations for which a second evaluation may matter."""

    def may_matter(indexes: list[int]) -> bool:
        return any(writes[index].kind != "insert" for index in indexes[:-1])

    chains: list[_Chain] = []
    for namespace, keys in all_keys.items():
        fields = shared_fields(keys.values())
        # Any other field may be an array, and the collection's collation may ignore case.
        by_id = group_by(keys, ["_id"] if "_id" in fields else [], ignore_case=True)
        if not any(map(may_matter, by_id)):
            continue
        if not resend.connection.is_mongos or (yield from has_shard_key(resend, namespace, {})):
            chains += map(_Chain, by_id)
            continue
        for group in group_by(keys, fields):
            key = {field: {"$eq": keys[group[0]][field]} for field in fields}
            chains.append(_Chain(group, key))
    return [chain for chain in chains if may_matter(chain.indexes)]


def _proven_no_ops(
    resend: Resend, writes: Sequence[WriteOperation], chains: list[_Chain], executed: set[int]
) -> Steps[dict[int, WriteOperation]]:
    """Return a replacement for each gap that an executed statement of its chain follows.

    Raises:
        UnsafeResendError: the two may have run on different shards.
    """
    no_ops = {}
    targeted: set[Namespace] = set()  # the keys of a collection all have the same fields
    for chain in chains:
        last = max(executed.intersection(chain.indexes), default=-1)
        gaps = [
            index
            for index in chain.indexes
            if index < last and index not in executed and writes[index].kind != "insert"
        ]
        if not gaps:
            continue
        namespace = writes[last].namespace
        if not (chain.key is None or namespace in targeted or _is_one_document(chain, writes)):
            if not (chain.key and (yield from has_shard_key(resend, namespace, chain.key))):
                raise UnsafeResendError(_UNEXPLAINED_GAP)
            targeted.add(namespace)
        no_ops.update({index: _as_no_op(writes[index]) for index in gaps})
    return no_ops


def _is_one_document(chain: _Chain, writes: Sequence[WriteOperation]) -> bool:
    """Return whether a chain has one `_id`, which it does not delete and then store elsewhere."""
    earlier = (writes[index] for index in chain.indexes[:-1])
    may_move = any(write.kind == "delete" for write in earlier) and any(
        writes[index].kind == "insert" or writes[index].statement.get("upsert")
        for index in chain.indexes[1:]
    )
    return "_id" in (chain.key or ()) and not may_move


def _check_size(
    resend: Resend, evaluated: Sequence[WriteOperation], no_ops: Mapping[int, WriteOperation]
) -> None:
    """Check that no executed operation moves to the next batch, which has another `txnNumber`."""
    codec = resend.operation.codec_options

    def size(writes: Iterable[WriteOperation]) -> int:
        encoded = (bson.encode(write.statement, codec_options=codec) for write in writes)
        return sum(len(statement) + _WRITE_OVERHEAD for statement in encoded)

    growth = size(no_ops.values()) - size(evaluated[index] for index in no_ops)
    if growth > 0 and size(evaluated) + growth + _COMMAND_OVERHEAD > resend.conn.max_message_size:
        raise UnsafeResendError("the retry might not fit into one message: use smaller bulk writes")


def _executed_statements(resend: Resend, writes: Sequence[WriteOperation]) -> Steps[set[int]]:
    operation = resend.operation
    # mongos and automatic encryption parse a statement before the history is consulted.
    is_parsed_early = resend.connection.is_mongos or operation.client.options.auto_encryption_opts
    if "update" in resend.command and not is_parsed_early:
        return (yield from _probe_with_unknown_operator(resend, writes))
    executed: set[int] = set()
    for first in range(0, len(writes), _PROBE_SIZE):
        executed |= yield from _probe_with_no_ops(
            resend, writes[first : first + _PROBE_SIZE], first
        )
    return executed


def _probe_with_unknown_operator(
    resend: Resend, writes: Sequence[WriteOperation]
) -> Steps[set[int]]:
    """Return the ids of the statements that do not fail to parse. This reads no document."""
    database, collection = writes[0].namespace
    updates = [{"q": {}, "u": {"$saferetry": 1}}] * len(writes)
    command: Command = {"update": collection, "updates": updates, "ordered": False}
    reply = yield from resend.probe(database, command, same_txn_number=True)
    _raise_first(error for error in write_errors_in(reply) if error.code != Code.FAILED_TO_PARSE)
    return set(range(len(writes))) - {error["index"] for error in reply.get("writeErrors", ())}


def _probe_with_no_ops(
    resend: Resend, writes: Sequence[WriteOperation], first_id: int
) -> Steps[set[int]]:
    """Return the statement ids that the server reports as retried."""
    probes = [_probe_for(write, is_mongos=resend.connection.is_mongos) for write in writes]
    command: Command
    if resend.operation.is_client_bulk:
        database = "admin"
        namespaces = list({probe.namespace for probe in probes})
        command = {
            "bulkWrite": 1,
            "ops": [bulk_write_op(probe, namespaces.index(probe.namespace)) for probe in probes],
            "nsInfo": [{"ns": ".".join(namespace)} for namespace in namespaces],
            "errorsOnly": True,
        }
    else:
        database, collection = writes[0].namespace
        command = {"update": collection, "updates": [probe.statement for probe in probes]}
    ids = list(range(first_id, first_id + len(writes)))
    command.update(resend.variables, ordered=False, stmtIds=ids)
    reply = yield from resend.probe(database, command, same_txn_number=True)
    _raise_first(write_errors_in(reply))
    executed = set(reply.get("retriedStmtIds", ()))
    if len(executed) < reply["nModified"] + len(reply.get("upserted", ())):
        raise UnsafeResendError(_NO_HISTORY)  # older servers do not list them
    return executed


def _raise_first(errors: Iterable[WriteError]) -> None:
    for error in errors:
        raise error if classify(error).may_pass else UnsafeResendError(_NO_HISTORY)


def _probe_for(write: WriteOperation, *, is_mongos: bool) -> WriteOperation:
    """Return a statement that writes nothing and reaches the shard that has a write's history."""
    statement = write.statement
    if not is_mongos:
        return WriteOperation("update", write.namespace, {"q": NO_MATCH, "u": NO_CHANGE})
    if write.kind != "insert":
        routing = {name: statement[name] for name in statement.keys() & {"q", "collation", "hint"}}
        return WriteOperation("update", write.namespace, {**routing, "u": NO_CHANGE})
    # mongos fails on the history of an insert if an update by `_id` asks for it. The condition is
    # never true, but unlike `NO_MATCH` it cannot be simplified into one that needs no shard.
    query = {"_id": {"$eq": statement.get("_id")}, "$expr": {"$ne": ["$_id", "$_id"]}}
    return WriteOperation("delete", write.namespace, {"q": query, "limit": 1})


def _as_no_op(write: WriteOperation) -> WriteOperation:
    """Return a statement that changes nothing. An update still counts its match."""
    if write.kind == "delete":
        return write._replace(statement={"q": NO_MATCH, "limit": 1})
    dropped = ("arrayFilters", "upsert")
    options = {name: value for name, value in write.statement.items() if name not in dropped}
    return write._replace(statement={**options, "u": NO_CHANGE})
