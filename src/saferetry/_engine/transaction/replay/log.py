"""The log of a transaction's statements, from which it is replayed after a server-side abort.

The server aborts a transaction at every error, be it a write conflict or a duplicate key that the
handler catches. Running the handler again would repeat its slow lookups, and would never get past
the duplicate key. Instead, the statements so far are sent again in a new transaction. That is a
*replay*, and the handler does not notice it.

A replay is right only if the handler would have done the same, so each reply must equal the one
that the handler has seen. Suppose that it has read a balance of 100, and that its update then meets
a conflict. If the replayed read returns 100, the update is sent again and the handler goes on. If
it returns 70, the attempt ends, and the handler runs again from its start.

The log keeps a private copy of each command and a hash of each reply. `observation` says which
parts of a reply count, and `statement` merges similar writes so that a replay needs few commands.
"""

import logging
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

import bson
from bson.codec_options import CodecOptions
from bson.errors import InvalidBSON, InvalidDocument
from bson.int64 import Int64
from pymongo.errors import BulkWriteError, OperationFailure, PyMongoError

from saferetry._base.error_codes import classify
from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import Bulk, Namespace
from saferetry._client.driver.operation import CODEC_ERRORS, Operation
from saferetry._client.driver.outside import targets_of
from saferetry._client.driver.resend import all_writes_of
from saferetry._client.driver.types import AnyClient, Command, Document
from saferetry._engine.transaction.replay.observation import (
    Observation,
    is_from_mongos,
    may_be_from_another_shard,
    may_have_written,
    observe_reply,
)
from saferetry._engine.transaction.replay.order import DEFINED, Order, order_of
from saferetry._engine.transaction.replay.search import WriteIndex, Writes
from saferetry._engine.transaction.replay.snapshots import (
    may_be_generated,
    pin_id,
    pin_upserted_id,
    snapshot,
    snapshot_command,
    with_id,
)
from saferetry._engine.transaction.replay.statement import Statement, coalesce
from saferetry._engine.transaction.scopes import active_scopes
from saferetry._values.serialization import codec_of

_log = logging.getLogger("saferetry")

# A larger transaction is not logged, which bounds the memory. Its handler runs again instead.
_MAX_STATEMENTS = 10_000
_MAX_BULK_SIZE = 100_000

_WARN_AT_REJECTIONS = 20
_MAX_REREADS = 16  # of an unsorted query, until the same shard answers first


@dataclass(slots=True)
class _Exchange:
    """The latest command and reply of the statement in flight."""

    codec: CodecOptions[Any] | None = None  # set if the command is to be copied
    command: Document = field(default_factory=dict)  # the fields that a replay repeats
    last_reply: Document = field(default_factory=dict)
    bulk_outcome: Document = field(default_factory=dict)  # empty until a bulk write is complete
    continued_cursor: int = 0  # the id that a `getMore` asked for
    open_cursor: int = 0  # the id in the reply
    order: Order = DEFINED
    observation: Observation | None = None


class StatementLog:
    """What a transaction has done so far.

    Attributes:
        operation: the one that is being sent or replayed.
        needs_replay: whether the server's transaction no longer matches the log.
        can_replay: whether the log is complete.
        write_counts: how many writes had a match or were rejected, for each of `active_scopes`.
        sent_write: whether any write was sent, even one that failed or was rolled back.
        sent_write_counts: how many were sent in that sense, for each of `active_scopes`.
        written_namespaces: the collections that writes through mongos have targeted.
    """

    def __init__(self, client: AnyClient) -> None:
        self.operation: Operation | None = None
        self.needs_replay = False
        self.can_replay = True
        self.write_counts: Counter[object] = Counter()
        self.sent_write = False
        self.sent_write_counts: Counter[object] = Counter()
        self.written_namespaces: set[Namespace] = set()
        self._codec = codec_of(client)
        self._statements: list[Statement] = []
        self._exchange = _Exchange()
        # The latest statement with the copy of its command, which outlasts the replays between its
        # sends. Another copy would differ if an encoder has used up a value.
        self._in_flight: Operation | None = None
        self._command_in_flight: dict[str, Any] = {}
        self._cursor_ids: dict[int, int] = {}  # from the handler's id to that of the latest replay
        # The driver closes an aggregation's cursor on the server once its object is dropped.
        self._replayed_cursors: list[object] = []
        self._cursor_orders: dict[int, Order] = {}  # by the handler's id
        self._rejected_scopes: list[frozenset[object]] = []  # of each rejected write
        self._are_positions_valid = False  # those that `writes_up_to` has returned

    @property
    def is_empty(self) -> bool:
        """Whether no statement is logged."""
        return not self._statements

    @property
    def last_command(self) -> Document:
        """The command of the statement in flight; empty for a bulk write, or if none was built."""
        return self._exchange.command

    @property
    def last_reply(self) -> Document:
        """The latest reply to the statement in flight; empty if it has had none."""
        return self._exchange.last_reply

    @property
    def last_observation(self) -> Observation | None:
        """The hashes of that reply; None if it cannot be compared."""
        return self._exchange.observation

    def collections(self, *, only_written: bool) -> set[str]:
        """Return the full names of the collections that the logged statements use. Thread-safe."""
        statements = [each for each in self._statements.copy() if each.wrote or not only_written]
        return {name for each in statements for name in targets_of(each.operation)}

    def on_command(self, command: Command) -> None:
        """Replace a command's content with a private copy; in a replay, with the original one."""
        exchange = self._exchange
        if exchange.codec is not None and not exchange.command:
            exchange.command = self._command_in_flight = snapshot_command(command, exchange.codec)
        command.update(exchange.command)
        if "getMore" in command:
            cursor_id: int = command["getMore"]
            exchange.continued_cursor = cursor_id
            command["getMore"] = Int64(self._cursor_ids.get(cursor_id, cursor_id))

    def on_reply(self, reply: Document) -> None:
        """Note a reply, and the hashes by which a replay can tell whether it has changed."""
        exchange = self._exchange
        exchange.last_reply = dict(reply)
        if not exchange.command:
            return  # a bulk write is compared as a whole
        if cursor := reply.get("cursor"):
            exchange.open_cursor = cursor["id"]
        if exchange.continued_cursor:
            exchange.order = self._cursor_orders.get(exchange.continued_cursor, DEFINED)
        elif cursor:
            exchange.order = order_of(exchange.command, is_sharded=is_from_mongos(reply))
        exchange.observation = observe_reply(reply, self._codec, exchange.order)

    def send(self, operation: Operation) -> Steps[Any]:
        """Send an operation once and return its result.

        Raises:
            BulkWriteError: operations of a collection's or a client's bulk write were rejected.
            PyMongoError: any other failure, without the wrapper of a client's bulk write.
        """
        bulk = operation.bulk
        codec = operation.codec_options
        self.operation = operation
        if self._in_flight is not operation:
            self._in_flight, self._command_in_flight = operation, {}
        self._exchange = _Exchange(codec if bulk is None else None, self._command_in_flight)
        if operation.is_read:
            operation.disable_exhaust()
        else:
            self.sent_write = True
            for scope in active_scopes.get():
                self.sent_write_counts[scope] += 1
        try:
            if bulk is None:
                operation.detach_collation()
                return (yield operation.send)
            if bulk.size > _MAX_BULK_SIZE:
                self.can_replay = False
            if self.can_replay:
                bulk.detach(lambda value: snapshot(value, codec), with_id)
            yield from self._send_bulk(operation, bulk)
        except OperationFailure as exc:
            if not (operation.is_read or classify(exc, has_authenticated=True).may_pass):
                self._note_rejection()
            raise
        # It has succeeded without its rejected operations, as it would outside a transaction.
        bulk.report_excluded()
        return None

    def _send_bulk(
        self, operation: Operation, bulk: Bulk, only: Sequence[int] | None = None
    ) -> Steps[None]:
        try:
            if bulk.rewind(only):
                yield from bulk.run(operation.send)
        except (PyMongoError, *CODEC_ERRORS):
            # An unordered bulk write continues after the write error that aborted its transaction.
            if not bulk.write_errors:
                raise
        if errors := bulk.write_errors:  # the driver would raise them only after this call
            # The first one aborts the transaction, so the others may be mere consequences.
            cause = min(errors, key=lambda error: classify(_bulk_error(bulk, error)).may_pass)
            raise _bulk_error(bulk, cause)
        self._exchange.bulk_outcome = bulk.outcome
        self._exchange.observation = observe_reply(self._exchange.bulk_outcome, self._codec)

    def _note_rejection(self) -> None:
        """Count a rejected write as a write: its call must not run again and then succeed."""
        scopes = active_scopes.get()
        self.write_counts.update(scopes)
        self._rejected_scopes.append(scopes)
        if len(self._rejected_scopes) == _WARN_AT_REJECTIONS:
            _log.warning(
                "the server has rejected %d writes of one call, and each rejection replays the "
                "call's transaction. Instead of catching duplicate keys, test whether upserted_id "
                'is None after update_one(filter, {"$setOnInsert": document}, upsert=True)',
                _WARN_AT_REJECTIONS,
            )

    def append(self, operation: Operation) -> None:
        """Log the operation that was just sent."""
        exchange = self._exchange
        bulk = operation.bulk
        reply = exchange.last_reply if bulk is None else exchange.bulk_outcome
        scopes = active_scopes.get()
        wrote = not operation.is_read and may_have_written(reply)
        if wrote:
            for scope in scopes:
                self.write_counts[scope] += 1
        if not operation.is_read and is_from_mongos(exchange.last_reply):
            self.written_namespaces |= operation.namespaces
        if len(self._statements) >= _MAX_STATEMENTS or exchange.observation is None:
            self.can_replay = False
        if not self.can_replay:
            return
        if bulk is not None:
            for index, upserted_id in reply["upserted"]:
                if may_be_generated(upserted_id):
                    bulk.replace_write(index, partial(pin_id, upserted_id=upserted_id))
        if exchange.open_cursor:
            self._cursor_orders[exchange.open_cursor] = exchange.order
        statement = Statement(
            operation=operation,
            command=pin_upserted_id(exchange.command, reply) if bulk is None else {},
            observation=exchange.observation,
            counters=reply if "n" in reply else {},
            continued_cursor=exchange.continued_cursor,
            open_cursor=exchange.open_cursor,
            scopes=scopes,
            wrote=wrote,
        )
        self._statements.append(statement)

    def replay(self) -> Steps[bool]:
        """Send all statements again, and return whether all that the handler saw still holds.

        Raises:
            PyMongoError: a transient error interrupted the replay.
        """
        # An unsorted cursor may distribute the same documents differently among its batches.
        differences: dict[int, int] = {}  # by open cursor
        self._replayed_cursors = []
        for statement in coalesce(self._statements):
            try:
                now = yield from self._repeat(statement)
            except (PyMongoError, *CODEC_ERRORS) as exc:
                if classify(exc, has_authenticated=True).may_pass:
                    raise
                return False
            before = statement.observation
            if now is None or before is None or now.exact != before.exact:
                return False
            difference = now.unordered - before.unordered
            difference += differences.pop(statement.continued_cursor, 0)
            if statement.open_cursor:
                differences[statement.open_cursor] = difference
                self._cursor_ids[statement.open_cursor] = self._exchange.open_cursor
            elif difference:
                return False
        return self.can_replay and not any(differences.values())

    def _repeat(self, statement: Statement) -> Steps[Observation | None]:
        operation = statement.operation
        self.operation = operation
        for _ in range(_MAX_REREADS):
            self._exchange = _Exchange(command=statement.command)
            if operation.bulk is None:
                result = yield operation.send
                if statement.open_cursor and not statement.continued_cursor:
                    self._replayed_cursors.append(result)
            else:
                yield from self._send_bulk(operation, operation.bulk)
            now = self._exchange.observation
            if not may_be_from_another_shard(statement.observation, now):
                break
        return now

    def writes_up_to(self, operation: Operation) -> Writes | None:
        """Return the writes to a bulk write's collections, ending with its own; None if unknown."""
        namespaces = operation.namespaces
        writes = {}
        self._are_positions_valid = True
        for number in range(len(self._statements) + 1):
            sent, command = self._numbered(number, operation)
            if sent.is_read:
                continue
            if not (operations := all_writes_of(sent, command)):
                return None  # such as the creation of a collection with a validator
            for index, write in enumerate(operations):
                if write.namespace in namespaces:
                    writes[WriteIndex(number, index)] = (write, sent.codec_options)
        return writes

    def try_out(self, operation: Operation, chunk: Mapping[int, Sequence[int]]) -> Steps[bool]:
        """Send some of `writes_up_to` in a transaction that will not be committed.

        Returns:
            False after an error that says nothing about an operation of the bulk write.

        Raises:
            BulkWriteError: an operation of the bulk write was rejected.
            PyMongoError: a transient error.
        """
        for number, indexes in chunk.items():
            if not self._are_positions_valid:
                return False
            sent, command = self._numbered(number, operation)
            self.operation = sent
            self._exchange = _Exchange(command=command)
            try:
                if sent.bulk is None:
                    yield sent.send
                else:
                    yield from self._send_bulk(sent, sent.bulk, indexes)
            except (PyMongoError, *CODEC_ERRORS) as exc:
                is_rejection = sent is operation and isinstance(exc, BulkWriteError)
                if is_rejection or classify(exc, has_authenticated=True).may_pass:
                    raise
                return False
        return True

    def _numbered(self, number: int, in_flight: Operation) -> tuple[Operation, Document]:
        """Return a statement's operation and command. The one in flight follows the logged ones."""
        if number >= len(self._statements):
            return in_flight, {}
        return self._statements[number].operation, self._statements[number].command

    def discard(self, savepoint: object) -> None:
        """Remove a savepoint's statements. A `getMore` stays or goes with its cursor."""
        for index, scopes in enumerate(self._rejected_scopes):
            if savepoint in scopes:
                self.write_counts.subtract(scopes)
                self._rejected_scopes[index] = frozenset()
        self._are_positions_valid = False
        statements = self._statements
        self._statements = []
        kept_cursors = set()
        for statement in statements:
            cursor = statement.continued_cursor
            is_kept = cursor in kept_cursors if cursor else savepoint not in statement.scopes
            if is_kept:
                self._statements.append(statement)
                if statement.open_cursor:
                    kept_cursors.add(statement.open_cursor)
            elif statement.wrote:
                self.write_counts.subtract(statement.scopes)

    def clear(self) -> None:
        """Remove all statements."""
        self._statements = []
        self.can_replay = True

    def free(self) -> None:
        """Drop all that was sent, which a cycle through the session would keep in memory."""
        self._are_positions_valid = False
        self._statements = []
        self._replayed_cursors = []
        self._exchange = _Exchange()
        self.operation = self._in_flight = None
        self._command_in_flight = {}

    def was_sent(self, operation: Operation, exc: Exception) -> bool:
        """Return whether a codec error came after a send: from a reply, or from a later batch."""
        if isinstance(exc, InvalidBSON):
            return True
        if operation.bulk is not None:
            return bool(self._exchange.last_reply)
        if isinstance(exc, InvalidDocument) or not self._exchange.command:
            return False
        try:
            bson.encode(self._exchange.command, codec_options=operation.codec_options)
        except CODEC_ERRORS:
            return False
        return True


def _bulk_error(bulk: Bulk, write_error: Document) -> BulkWriteError:
    return BulkWriteError({**bulk.result, "writeErrors": [write_error]})
