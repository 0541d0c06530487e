"""Makes the resend of an ordered bulk write safe although some operations changed nothing.

The server keeps a history of the statements that have had an effect, and a resend skips those. It
evaluates all others again, and these then see the changes of their successors.

For example, a price is 5, and a write sets it to 5 and then to 7. Only the second statement enters
the history. A plain resend runs the first one again and skips the second, so the price ends at 5.

If two statements may concern one document, the client therefore reads the history before it
resends. It sends a *probe*: a command with the write's `txnNumber` and statement ids, whose
statements cannot change anything. The reply tells which ids the server has skipped. `gaps.py` then
decides what to send in place of the missing statements. In the example, the first one is disarmed.
"""

from collections.abc import Iterable, Mapping, Sequence

import bson
from pymongo.errors import WriteError

from saferetry._base.error_codes import Code, classify
from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import Namespace, WriteOperation, write_errors_in
from saferetry._client.driver.resend import Resend, UnsafeResendError, bulk_write_op, writes_of
from saferetry._client.driver.types import Command
from saferetry._client.retry.resend.document_keys import (
    Chain,
    Keys,
    ambiguous_fields,
    chains_by_id,
    chains_by_key,
    equal_to,
    keys_of,
    nested_fields,
    shared_fields,
    trusted_keys,
    without_fields,
)
from saferetry._client.retry.resend.gaps import (
    History,
    Plan,
    UnsettledGapError,
    gaps_in,
    may_be_sent_again,
    plan_for_one_piece,
    plan_for_pieces,
)
from saferetry._client.retry.resend.reordering import OrderCheck, depends_on_order
from saferetry._client.retry.resend.shard_targeting import NO_CHANGE, shard_for
from saferetry._client.retry.resend.shared_documents import keys_select_different_documents

NO_MATCH: Mapping[str, object] = {"_id": {"$in": []}}

_PROBE_SIZE = 1_000  # statements; their filters must fit into one command
_WRITE_OVERHEAD = 64  # bytes that `bulkWrite` adds to a statement, at most
_COMMAND_OVERHEAD = 2**20  # bytes allowed for the rest of a message
_PIECE_SIZE = 2**23  # bytes; mongos splits a command at twice this, by a generous estimate
_NO_HISTORY = "the server did not tell which operations of the bulk write it has applied"
_UNSETTLED_GAP = (
    "an operation has either changed nothing or been rolled back on its shard, and a later one may "
    "have changed the same document"
)
_UNTARGETED_GAP = (
    f"{_UNSETTLED_GAP}: filter all operations by `_id` or by the whole shard key, which none of "
    "them may rewrite"
)
_REORDERED = (
    "the server has itself repeated a part of it, as mongos does when a shard fails over, and an "
    "operation seems to have overwritten a later one"
)
_SAFE = "Sending the write again is safe, because it only assigns values"
_UNSAFE = (
    "Sending the write again may not be safe, because its result depends on what is stored: check "
    "its documents first"
)
_HANDLER = "A write in a handler with @app.once has no such errors"


class OrderedCommand:
    """Prepares each resend of one command of a bulk write.

    Attributes:
        order: what is known about the order in which its operations have taken effect.
    """

    def __init__(self) -> None:
        self.order = OrderCheck()
        self._histories: list[History] = []
        self._uses_whole_keys: dict[Namespace, bool] = {}  # once that has mattered to a plan

    def prepare(self, resend: Resend) -> Steps[None]:
        """Keep an operation that is not in the history from seeing the change of a later one.

        Raises:
            UnsafeResendError: that is not possible, or it has happened already.
        """
        bulk = resend.operation.bulk
        if bulk is None or not bulk.is_ordered or not depends_on_order(resend.command):
            return
        bulk.restore_statements()  # an earlier resend's evidence may have been rolled back since
        writes = resend.writes
        keys = trusted_keys(writes, resend.operation.codec_options)
        chains = _with_an_order(chains_by_id(keys), writes)
        if not chains:
            return
        is_one_piece = yield from _is_one_piece(resend, writes)
        whole_keys = keys_of(writes, resend.operation.codec_options)
        if not is_one_piece:
            keys = yield from _keys_across_shards(resend, writes, whole_keys)
            if not _with_an_order(chains_by_key(keys), writes):
                return
        history = yield from _probe(resend, writes)
        if (yield from self.order.finds_reordering(resend, writes, keys, history.executed)):
            raise _unknown_outcome(_REORDERED, resend)
        if is_one_piece:
            plan = plan_for_one_piece(writes, chains, history)
        else:
            keys = yield from self._proven_keys(resend, keys, whole_keys, history)
            chains = _with_an_order(chains_by_key(keys), writes)
            plan = yield from self._plan_for_pieces(resend, writes, chains, history)
        substitutes = {index: write or _as_no_op(writes[index]) for index, write in plan.items()}
        _check_size(resend, writes[: max(history.executed, default=-1) + 1], substitutes)
        for index, write in substitutes.items():
            if write.kind != "insert":
                resend.replace(index, write)

    def _proven_keys(
        self, resend: Resend, trusted: Keys, whole: Keys, history: History
    ) -> Steps[Keys]:
        """Return the whole keys where the server shows that they separate a gap from the rest."""
        proven = dict(trusted)
        for namespace, keys in whole.items():
            chains = chains_by_key({namespace: trusted[namespace]})
            with_gaps = [chain for chain in chains if gaps_in(chain.indexes, history)]
            if with_gaps and self._uses_whole_keys.get(namespace, True):
                differ = yield from keys_select_different_documents(
                    resend, keys, with_gaps, history
                )
                if self._uses_whole_keys.setdefault(namespace, differ) != differ:
                    raise _unknown_outcome(_UNSETTLED_GAP, resend)  # an earlier plan relied on it
            if self._uses_whole_keys.get(namespace):
                proven[namespace] = keys
        return proven

    def _plan_for_pieces(
        self,
        resend: Resend,
        writes: Sequence[WriteOperation],
        chains: list[Chain],
        history: History,
    ) -> Steps[Plan]:
        # Only the history of a write that mongos routes by its filter is sure to be found again.
        unchecked = {
            writes[chain.indexes[0]].namespace: chain.key  # all have the same fields
            for chain in chains
            if gaps_in(chain.indexes, history) and not _is_one_document(chain, writes)
        }
        for namespace, key in unchecked.items():
            if not (key and (yield from shard_for(resend, namespace, equal_to(key)))):
                raise _unknown_outcome(_UNTARGETED_GAP, resend)
        self._histories.append(history)
        try:
            return plan_for_pieces(writes, chains, self._histories, resend.operation.codec_options)
        except UnsettledGapError:
            raise _unknown_outcome(_UNSETTLED_GAP, resend) from None


def _unknown_outcome(reason: str, resend: Resend) -> UnsafeResendError:
    """Return the error for a write that is not resent, with advice on the application's retry."""
    operation = resend.operation
    is_safe = may_be_sent_again(writes_of(operation, resend.command), operation.codec_options)
    return UnsafeResendError(f"{reason}. {_SAFE if is_safe else _UNSAFE}. {_HANDLER}")


def _with_an_order(chains: list[Chain], writes: Sequence[WriteOperation]) -> list[Chain]:
    """Return the chains in which the order of the operations may matter."""
    return [
        chain
        for chain in chains
        if len(chain.indexes) > 1 and any(writes[index].kind != "insert" for index in chain.indexes)
    ]


def _is_one_piece(resend: Resend, writes: Sequence[WriteOperation]) -> Steps[bool]:
    """Return whether one replica set gets all operations in one command."""
    if not resend.connection.is_mongos:
        return True
    shards = set()
    for namespace in {write.namespace for write in writes}:
        shards.add((yield from shard_for(resend, namespace, {})))
    return len(shards) == 1 and None not in shards and _size(resend, writes) <= _PIECE_SIZE


def _keys_across_shards(
    resend: Resend, writes: Sequence[WriteOperation], all_keys: Keys
) -> Steps[Keys]:
    """Return `trusted_keys`, in which the shard key also tells operations with one `_id` apart.

    A field of the shard key is never an array, and two shards can each have a document with that
    `_id`. Such a field is one without which a filter no longer leads to one shard.
    """
    reliable: Keys = {}
    for namespace, keys in all_keys.items():
        doubtful = ambiguous_fields(keys)
        first = next(iter(keys.values()))
        key = {field: first[field] for field in shared_fields(keys.values())}
        if doubtful and (yield from shard_for(resend, namespace, equal_to(key))):
            for field in doubtful.copy():
                rest = {name: value for name, value in key.items() if name != field}
                if not (yield from shard_for(resend, namespace, equal_to(rest))):
                    doubtful.remove(field)
        reliable[namespace] = without_fields(keys, [*doubtful, *nested_fields(keys, writes)])
    return reliable


def _is_one_document(chain: Chain, writes: Sequence[WriteOperation]) -> bool:
    """Return whether a chain has one `_id`, which it does not delete and then store elsewhere."""
    earlier = (writes[index] for index in chain.indexes[:-1])
    may_move = any(write.kind == "delete" for write in earlier) and any(
        writes[index].kind == "insert" or writes[index].statement.get("upsert")
        for index in chain.indexes[1:]
    )
    return "_id" in chain.key and not may_move


def _size(resend: Resend, writes: Iterable[WriteOperation]) -> int:
    codec = resend.operation.codec_options
    encoded = (bson.encode(write.statement, codec_options=codec) for write in writes)
    return sum(len(statement) + _WRITE_OVERHEAD for statement in encoded)


def _check_size(
    resend: Resend, evaluated: Sequence[WriteOperation], substitutes: Mapping[int, WriteOperation]
) -> None:
    """Check that no executed operation moves to the next batch, which has another `txnNumber`."""
    replaced = (evaluated[index] for index in substitutes)
    growth = _size(resend, substitutes.values()) - _size(resend, replaced)
    room = resend.conn.max_message_size - _COMMAND_OVERHEAD
    if growth > 0 and _size(resend, evaluated) + growth > room:
        raise UnsafeResendError("the retry might not fit into one message: use smaller bulk writes")


def _probe(resend: Resend, writes: Sequence[WriteOperation]) -> Steps[History]:
    operation = resend.operation
    # mongos and automatic encryption parse a statement before the history is consulted.
    is_parsed_early = resend.connection.is_mongos or operation.client.options.auto_encryption_opts
    if "update" in resend.command and not is_parsed_early:
        return (yield from _probe_with_unknown_operator(resend, writes))
    history = History(set(), set())
    for first in range(0, len(writes), _PROBE_SIZE):
        part = yield from _probe_with_no_ops(resend, writes[first : first + _PROBE_SIZE], first)
        history.executed.update(part.executed)
        history.upserted.update(part.upserted)
    return history


def _probe_with_unknown_operator(
    resend: Resend, writes: Sequence[WriteOperation]
) -> Steps[History]:
    """Return the ids of the statements that do not fail to parse. This reads no document."""
    database, collection = writes[0].namespace
    updates = [{"q": {}, "u": {"$saferetry": 1}}] * len(writes)
    command: Command = {"update": collection, "updates": updates, "ordered": False}
    reply = yield from resend.probe(database, command, same_txn_number=True)
    _raise_first(error for error in write_errors_in(reply) if error.code != Code.FAILED_TO_PARSE)
    missing = {error["index"] for error in reply.get("writeErrors", ())}
    upserted = {each["index"] for each in reply.get("upserted", ())}
    return History(set(range(len(writes))) - missing, upserted)


def _probe_with_no_ops(
    resend: Resend, writes: Sequence[WriteOperation], first_id: int
) -> Steps[History]:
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
            "cursor": {"batchSize": len(writes) + 1},
        }
    else:
        database, collection = writes[0].namespace
        command = {"update": collection, "updates": [probe.statement for probe in probes]}
    ids = list(range(first_id, first_id + len(writes)))
    command.update(resend.variables, ordered=False, stmtIds=ids)
    reply = yield from resend.probe(database, command, same_txn_number=True)
    _raise_first(write_errors_in(reply))
    executed = set(reply.get("retriedStmtIds", ()))
    if resend.operation.is_client_bulk:
        upserted = {each["idx"] for each in reply["cursor"]["firstBatch"] if "upserted" in each}
    else:
        upserted = {each["index"] for each in reply.get("upserted", ())}
    # Older servers do not list the retried statements.
    if len(executed) < reply["nModified"] + len(upserted) or reply.get("cursor", {}).get("id"):
        raise UnsafeResendError(_NO_HISTORY)
    return History(executed, {first_id + index for index in upserted})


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
