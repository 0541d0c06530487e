"""A write command that is about to be sent again, and the probes that may precede it."""

from dataclasses import dataclass
from typing import Any

import bson
from pymongo.errors import OperationFailure, PyMongoError

from saferetry._base.error_codes import classify
from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import (
    CollectionBulk,
    Namespace,
    WriteOperation,
    raise_write_concern_error,
    write_errors_in,
)
from saferetry._client.driver.connection import Connection
from saferetry._client.driver.operation import CODEC_ERRORS, Operation
from saferetry._client.driver.types import Address, Command, Document

_BULK_WRITE_FIELDS = {"q": "filter", "u": "updateMods"}

# Replies to probes, by the server (None for any mongos), the database and the encoded command.
type Answers = dict[tuple[Address | None, str, bytes], Document]


class UnsafeResendError(Exception):
    """The server is not known to deduplicate a command. The message says why, for the user."""


@dataclass(frozen=True, slots=True)
class Resend:
    """A retryable write command that may have been executed already.

    Attributes:
        operation: the operation that it belongs to.
        command: the command as it was last sent.
        conn: the driver's connection on which it will be sent.
        earlier_routers: the mongos that may still be executing it, each with whether it has been
            seen to. Shared by all its resends.
        answers: what probes have returned, and return again until this is cleared. Also shared.
    """

    operation: Operation
    command: Document
    conn: Any
    earlier_routers: dict[Address, bool]
    answers: Answers

    @property
    def connection(self) -> Connection:
        """The connection on which it will be sent."""
        return Connection(self.conn)

    @property
    def writes(self) -> list[WriteOperation]:
        """Its statements, by statement id. Those of a bulk write's next batch may follow."""
        writes = writes_of(self.operation, self.command)
        bulk = self.operation.bulk
        if isinstance(bulk, CollectionBulk):
            run = bulk._raw.current_run
            writes = [writes[index] for index in run.index_map[run.idx_offset :]]
        elif bulk is not None:
            writes = writes[bulk._raw.idx_offset :]
        return writes[: self.conn.max_write_batch_size]

    def replace(self, statement_id: int, write: WriteOperation) -> None:
        """Replace an update or delete of a bulk write with another of its kind."""
        bulk = self.operation.bulk
        if isinstance(bulk, CollectionBulk):
            run = bulk._raw.current_run
            bulk.substitute(run.ops, run.idx_offset + statement_id, write.statement)
        elif bulk is not None:
            entry = write.kind, bulk_write_op(write)
            bulk.substitute(bulk._raw.ops, bulk._raw.idx_offset + statement_id, entry)

    def probe(self, database: str, command: Command, *, same_txn_number: bool) -> Steps[Document]:
        """Return the reply to a command that writes nothing, from `answers` or from the server.

        Under the write's `txnNumber` it also has the write's concern. What the reply says about
        the session's history is then as durable as the write has to be.

        Raises:
            PyMongoError: it failed, but may succeed later.
            UnsafeResendError: it failed for good.
        """
        operation = self.operation
        if same_txn_number and "writeConcern" in self.command:
            command["writeConcern"] = self.command["writeConcern"]
        codec = operation.codec_options.with_options(document_class=dict)
        server = None if self.connection.is_mongos else self.connection.address
        try:
            question = server, database, bson.encode(command, codec_options=codec)
            if (known := self.answers.get(question)) is not None:
                if not known.get("ok"):
                    raise OperationFailure(known.get("errmsg", ""), known.get("code"), known)
                return known
            reply: Document = yield lambda: self.conn.command(
                database,
                command,
                codec_options=codec,
                session=operation.session,
                client=operation.client,
                retryable_write=same_txn_number,
            )
            raise_write_concern_error(reply)
        except (PyMongoError, *CODEC_ERRORS) as exc:
            if classify(exc).may_pass:
                raise
            # A refusal is an answer too: before 7.1, it says that a filter lacks the shard key.
            if isinstance(exc, OperationFailure) and exc.details and exc.details.get("ok") == 0:
                self.answers[question] = exc.details
            raise UnsafeResendError(
                f"the check that a retry is safe failed with {type(exc).__name__}"
            ) from exc
        if not any(classify(error).may_pass for error in write_errors_in(reply)):
            self.answers[question] = reply
        return reply

    @property
    def variables(self) -> Document:
        """The `let` option, for a probe that repeats the filters."""
        return {"let": self.command["let"]} if "let" in self.command else {}


def writes_of(operation: Operation, command: Document) -> list[WriteOperation]:
    """Return all operations of a bulk write, or the update or delete in any other write command."""
    if operation.bulk is not None:
        return operation.bulk.writes
    name = next(iter(command))
    if name not in ("update", "delete", "findAndModify"):
        return []
    namespace = Namespace(operation.collection.database.name, command[name])
    if name == "update":
        return [WriteOperation("update", namespace, statement) for statement in command["updates"]]
    if name == "delete":
        return [WriteOperation("delete", namespace, statement) for statement in command["deletes"]]
    options = command.keys() & {"upsert", "collation", "arrayFilters"}
    statement = {"q": command["query"]} | {option: command[option] for option in options}
    if "update" in command:
        return [WriteOperation("update", namespace, statement | {"u": command["update"]})]
    return [WriteOperation("delete", namespace, statement | {"limit": 1})]


def all_writes_of(operation: Operation, command: Document) -> list[WriteOperation]:
    """Return `writes_of` for any operation, including the document of a single insert."""
    if operation.bulk is None and "documents" in command:
        namespace = Namespace(operation.collection.database.name, command["insert"])
        return [WriteOperation("insert", namespace, each) for each in command["documents"]]
    if operation.is_read or (operation.bulk is None and not command):
        return []
    return writes_of(operation, command)


def bulk_write_op(write: WriteOperation, namespace_index: int = 0) -> Document:
    """Return a single-document update or delete as an entry of the `bulkWrite` command."""
    fields = {_BULK_WRITE_FIELDS.get(name, name): value for name, value in write.statement.items()}
    fields.pop("limit", None)
    return {write.kind: namespace_index, **fields}
