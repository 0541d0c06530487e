"""A logged statement, and the merging of similar ones so that a replay needs few commands."""

from collections.abc import Iterable
from dataclasses import dataclass, replace
from functools import cached_property

import bson
from bson.raw_bson import RawBSONDocument

from saferetry._client.driver.operation import Operation
from saferetry._client.driver.types import Document
from saferetry._engine.transaction.replay.observation import (
    Observation,
    is_from_mongos,
    observe_reply,
    visible_fields,
)

_PAYLOAD_FIELDS = {"insert": "documents", "update": "updates", "delete": "deletes"}
_MAX_MERGED_BYTES = 1 << 20  # far below the limit for a command, and quick to execute


@dataclass
class Statement:
    """An operation that has succeeded."""

    operation: Operation
    command: Document  # empty for a bulk write, which builds its commands from its operations
    observation: Observation | None
    counters: Document  # the reply, if it has no documents in it
    continued_cursor: int
    open_cursor: int
    scopes: frozenset[object]
    wrote: bool

    @cached_property
    def single_write(self) -> _SingleWrite | None:
        """Its parts, if it is an insert, update or delete of at most one document."""
        field = _PAYLOAD_FIELDS.get(next(iter(self.command), ""))
        if field is None or self.operation.client.options.auto_encryption_opts:
            return None
        options = dict(self.command)
        [payload] = options.pop(field)
        if field != "documents" and (payload.get("multi") or payload.get("limit") == 0):
            return None
        # An update that moves a document to another shard must be alone in its command.
        is_alone = "upserted" in self.counters or (
            field == "updates" and is_from_mongos(self.counters)
        )
        codec = self.operation.codec_options
        return _SingleWrite(
            namespace=self.operation.collection.full_name,
            field=field,
            payload=RawBSONDocument(bson.encode(payload, codec_options=codec)),
            options=None if is_alone else bson.encode(options, codec_options=codec),
        )


@dataclass(frozen=True, slots=True)
class _SingleWrite:
    namespace: str
    field: str
    payload: RawBSONDocument
    options: bytes | None  # None if it cannot be merged


class _Run:
    """Writes to one collection, with the same options and the same reply.

    Each counter is 0 for all of them or 1 for all of them, so its total proves every reply.
    """

    def __init__(self, first: Statement, write: _SingleWrite) -> None:
        self._first = first
        self._write = write
        self._payloads = [write.payload]
        self._size = len(write.payload.raw)

    def add(self, statement: Statement, write: _SingleWrite) -> bool:
        """Append a write if it fits, and return whether it does."""
        size = self._size + len(write.payload.raw)
        if (
            write.options is None
            or write.options != self._write.options
            or statement.observation != self._first.observation
            or size > _MAX_MERGED_BYTES
        ):
            return False
        self._payloads.append(write.payload)
        self._size = size
        return True

    def merged(self) -> Statement:
        """Return one statement that does the work of all."""
        first = self._first
        if len(self._payloads) == 1:
            return first
        reply = visible_fields(first.counters)
        for name in reply.keys() & {"n", "nModified"}:
            reply[name] = type(reply[name])(reply[name] * len(self._payloads))  # keeps an Int64
        return replace(
            first,
            command={**first.command, self._write.field: self._payloads},
            observation=observe_reply(reply, bson.DEFAULT_CODEC_OPTIONS),
        )


def coalesce(statements: Iterable[Statement]) -> list[Statement]:
    """Return fewer statements with the same effect.

    A write may overtake single-document writes to other collections, and nothing else.
    """
    plan: list[Statement | _Run] = []
    runs: dict[str, _Run] = {}  # the latest one, by namespace
    for statement in statements:
        write = statement.single_write
        if write is None:
            runs.clear()
            plan.append(statement)
        elif write.namespace not in runs or not runs[write.namespace].add(statement, write):
            runs[write.namespace] = _Run(statement, write)
            plan.append(runs[write.namespace])
    return [step.merged() if isinstance(step, _Run) else step for step in plan]
