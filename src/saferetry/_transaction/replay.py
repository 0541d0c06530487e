"""The log of a transaction's statements, from which it is replayed after a server-side abort."""

from __future__ import annotations

import pickle
import re
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Any

import bson
from bson.errors import InvalidBSON, InvalidDocument
from bson.int64 import Int64
from pymongo.errors import BulkWriteError, PyMongoError

from saferetry._driver.bulk import Bulk, CollectionBulk, Namespace
from saferetry._driver.operation import CODEC_ERRORS, Operation
from saferetry._driver.types import AnyClient, Command, Document
from saferetry._error_codes import is_transient
from saferetry._serialization import codec_of
from saferetry._steps import Steps
from saferetry._transaction.base import active_scopes
from saferetry._transaction.snapshots import pin_upserted_ids, snapshot, snapshot_command

# A larger transaction is not logged, which bounds the memory. Its handler runs again instead.
_MAX_STATEMENTS = 10_000
_MAX_BULK_SIZE = 100_000

_REPLY_METADATA = ("opTime", "operationTime", "electionId", "$clusterTime")
_COUNTER = re.compile(r"n($|[A-Z])")  # `n`, `nDeleted` and so on


@dataclass(slots=True)
class _Exchange:
    """The commands and replies of the statement in flight."""

    commands_to_replay: list[Document] = field(default_factory=list)
    commands: list[Command] = field(default_factory=list)
    reply_hashes: list[int] = field(default_factory=list)
    last_reply: Document = field(default_factory=dict)
    continued_cursor: int = 0  # the id that a `getMore` asked for
    open_cursor: int = 0  # the id in the reply


@dataclass(slots=True)
class _Statement:
    """An operation that has succeeded."""

    operation: Operation
    commands: Sequence[Document]  # none for a bulk write, which builds them from its members
    reply_hashes: list[int]
    continued_cursor: int
    open_cursor: int
    scopes: frozenset[object]
    wrote: bool


class StatementLog:
    """What a transaction has done so far.

    Attributes:
        needs_replay: whether the server's transaction no longer matches the log.
        can_replay: whether the log is complete.
        write_counts: how many writes found something to write, for each of `active_scopes`.
        sent_write: whether any write was sent, even one that failed or was rolled back.
        written_namespaces: the collections that the writes have targeted.
    """

    def __init__(self, client: AnyClient) -> None:
        self.needs_replay = False
        self.can_replay = True
        self.write_counts: Counter[object] = Counter()
        self.sent_write = False
        self.written_namespaces: set[Namespace] = set()
        self._codec = codec_of(client)
        self._statements: list[_Statement] = []
        self._exchange = _Exchange()
        self._cursor_ids: dict[int, int] = {}  # from the handler's id to that of the latest replay

    @property
    def is_empty(self) -> bool:
        """Whether no statement is logged."""
        return not self._statements

    @property
    def last_reply(self) -> Document:
        """The latest reply to the statement in flight; empty if it has had none."""
        return self._exchange.last_reply

    def on_command(self, command: Command) -> None:
        """Note a command. In a replay, first restore the content that it had originally."""
        exchange = self._exchange
        if exchange.commands_to_replay:
            command.update(exchange.commands_to_replay.pop(0))
        if "getMore" in command:
            cursor_id: int = command["getMore"]
            exchange.continued_cursor = cursor_id
            command["getMore"] = Int64(self._cursor_ids.get(cursor_id, cursor_id))
        exchange.commands.append(command)

    def on_reply(self, reply: Document) -> None:
        """Note a reply, and a hash by which a replay can tell whether it has changed."""
        exchange = self._exchange
        cursor = reply.get("cursor", {})
        exchange.last_reply = dict(reply)
        exchange.open_cursor = cursor.get("id", 0)
        content = {name: reply[name] for name in sorted(reply) if name not in _REPLY_METADATA}
        if cursor:
            batch = cursor.get("firstBatch", cursor.get("nextBatch"))
            content["cursor"] = [bool(exchange.open_cursor), batch]
        try:
            exchange.reply_hashes.append(hash(bson.encode(content, codec_options=self._codec)))
        except CODEC_ERRORS:  # the collection has a type registry of its own
            try:
                exchange.reply_hashes.append(hash(pickle.dumps(content)))
            except Exception:  # noqa: BLE001 - this reply cannot be compared
                self.can_replay = False

    def send(self, operation: Operation, original: Sequence[Document] = ()) -> Steps[Any]:
        """Send an operation once and return its result.

        Args:
            operation: the operation.
            original: in a replay, the commands that it sent the first time.
        """
        self._exchange = _Exchange(commands_to_replay=list(original))
        self.sent_write |= not operation.is_read
        if isinstance(operation.bulk, CollectionBulk):
            yield from self._send_bulk(operation, operation.bulk)
            return None
        if operation.is_client_bulk:
            self.can_replay = False
        if operation.is_read:
            operation.disable_exhaust()
        return (yield operation.send)

    def _send_bulk(self, operation: Operation, bulk: Bulk) -> Steps[None]:
        if bulk.size > _MAX_BULK_SIZE:
            self.can_replay = False
        try:
            if bulk.rewind():
                yield operation.send
        except PyMongoError:
            # An unordered bulk write continues after the write error that aborted its transaction.
            if not bulk.result["writeErrors"]:
                raise
        if bulk.result["writeErrors"]:
            raise BulkWriteError(bulk.result)  # the driver would raise it only after this call
        # It has succeeded without its rejected members, as it would outside a transaction.
        bulk.report_excluded()
        self._exchange.last_reply = bulk.result

    def append(self, operation: Operation) -> None:
        """Log the operation that was just sent."""
        exchange = self._exchange
        scopes = active_scopes.get()
        wrote = not operation.is_read and _may_have_written(exchange.last_reply)
        if wrote:
            self.write_counts.update(scopes)
        if operation.bulk is not None:
            self.written_namespaces |= operation.bulk.namespaces
        elif not operation.is_read:
            self.written_namespaces.update(map(_namespace_of, exchange.commands))
        if len(self._statements) >= _MAX_STATEMENTS:
            self.can_replay = False
        if not self.can_replay:
            return
        commands = []
        if isinstance(operation.bulk, CollectionBulk):
            operation.bulk.replace_members(snapshot)
            members: list[Any] = [member.statement for member in operation.bulk.members]
            pin_upserted_ids(members, exchange.last_reply)
        elif exchange.commands:
            commands = [snapshot_command(command) for command in exchange.commands]
            pin_upserted_ids(commands[-1].get("updates", commands), exchange.last_reply)
        statement = _Statement(
            operation=operation,
            commands=commands,
            reply_hashes=list(exchange.reply_hashes),
            continued_cursor=exchange.continued_cursor,
            open_cursor=exchange.open_cursor if operation.is_read else 0,
            scopes=scopes,
            wrote=wrote,
        )
        self._statements.append(statement)

    def replay(self) -> Steps[bool]:
        """Send all statements again, and return whether each got the same reply as before.

        Raises:
            PyMongoError: a transient error interrupted the replay.
        """
        for statement in tuple(self._statements):
            try:
                yield from self.send(statement.operation, statement.commands)
            except (PyMongoError, *CODEC_ERRORS) as exc:
                if is_transient(exc, has_authenticated=True):
                    raise
                return False
            if self._exchange.reply_hashes != statement.reply_hashes:
                return False
            self._cursor_ids[statement.open_cursor] = self._exchange.open_cursor
        return self.can_replay

    def discard(self, savepoint: object) -> None:
        """Remove a savepoint's statements, except those that advanced an older cursor."""
        statements = self._statements
        self._statements = []
        kept_cursors = set()
        for statement in statements:
            if savepoint not in statement.scopes or statement.continued_cursor in kept_cursors:
                self._statements.append(statement)
                if statement.open_cursor:
                    kept_cursors.add(statement.open_cursor)
            elif statement.wrote:
                self.write_counts.subtract(statement.scopes)

    def clear(self) -> None:
        """Remove all statements."""
        self._statements = []
        self.can_replay = True

    def was_sent(self, operation: Operation, exc: Exception) -> bool:
        """Return whether a codec error came after a send: from a reply, or from a later batch."""
        if isinstance(exc, InvalidBSON):
            return True
        if operation.bulk is not None or operation.is_client_bulk:
            return bool(self._exchange.reply_hashes)
        if isinstance(exc, InvalidDocument) or not self._exchange.commands:
            return False
        try:
            bson.encode(self._exchange.commands[-1], codec_options=operation.codec_options)
        except CODEC_ERRORS:
            return False
        return True


def _may_have_written(reply: Document) -> bool:
    """Return False only if the reply to a write shows that it matched no document."""
    fields = {**reply, **reply.get("lastErrorObject", {})}
    counts = [value for name, value in fields.items() if _COUNTER.match(name)]
    return any(counts) or not counts


def _namespace_of(command: Document) -> Namespace:
    return Namespace(command.get("$db", ""), next(iter(command.values())))
