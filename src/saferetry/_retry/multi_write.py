"""Refuses an application's retry of a multi-document write that is not idempotent.

`update_many`, `delete_many` and bulk writes that contain them are not retryable writes: the server
does not deduplicate them. After an error, nobody knows how much was applied. A second run is
harmless for `$set`, but applies an `$inc` twice.
"""

from __future__ import annotations

import asyncio
import threading
import time
import weakref
from collections.abc import Sequence
from dataclasses import dataclass
from functools import partial
from typing import Any

from pymongo.errors import PyMongoError, WriteError

from saferetry._driver.bulk import Member
from saferetry._driver.bulk_errors import write_errors_in
from saferetry._driver.no_ops import NO_MATCH
from saferetry._driver.operation import Operation
from saferetry._driver.resend import members_of
from saferetry._driver.types import Command, Document
from saferetry._error_codes import is_infrastructure
from saferetry._retry.outcome import has_written
from saferetry._retry.write_analysis import is_multi, non_idempotent_digest
from saferetry._steps import Steps, current_task
from saferetry.errors import RetryRefusedError

REFUSAL_WINDOW = 60.0  # seconds; an application's retry loop comes back sooner


@dataclass(frozen=True, slots=True, eq=False)
class _UnknownOutcome:
    """A write that failed but may have taken effect."""

    digest: bytes
    task: weakref.ref[asyncio.Task[Any]] | None
    expires: float  # monotonic time

    @property
    def applies_to_caller(self) -> bool:
        """Whether the caller may be retrying this write.

        A finished task stands for its whole thread: `asyncio.wait_for` uses one for each attempt.
        """
        task = None if self.task is None else self.task()
        return task is None or task is current_task() or task.done()


class _ThreadHistory(threading.local):
    def __init__(self) -> None:
        self.outcomes: list[_UnknownOutcome] = []


_history = _ThreadHistory()


def multi_write_of(operation: Operation, command: Document) -> MultiWrite | None:
    """Return the multi-document write that a command begins, or None for any other write."""
    members = members_of(operation, command)
    if not any(map(is_multi, members)):
        return None
    return MultiWrite(operation, members, command.get("let"))


class MultiWrite:
    """An `update_many`, a `delete_many`, or a bulk write that contains one.

    Args:
        operation: the driver's operation.
        members: its inserts, updates and deletes, as the server gets them.
        let: the variables that the statements may use.
    """

    def __init__(
        self, operation: Operation, members: Sequence[Member], let: Document | None
    ) -> None:
        self._operation = operation
        self._members = members
        self._let = let
        # Identified by servers and not by client, because a loop may create one for each attempt.
        servers = sorted(operation.client.topology_description.server_descriptions())
        self._deployment = str(servers)

    def refuse_if_repeated(self) -> None:
        """Check the write against those of this thread or task whose outcome is unknown.

        Raises:
            RetryRefusedError: it equals one of them.
        """
        now = time.monotonic()
        _history.outcomes = [outcome for outcome in _history.outcomes if now < outcome.expires]
        if not _history.outcomes:
            return
        digest = non_idempotent_digest(self._deployment, self._members)
        for outcome in _history.outcomes:
            if outcome.digest == digest and outcome.applies_to_caller:
                raise RetryRefusedError(
                    "this multi-document write was not sent: it is not idempotent, and an equal "
                    "write failed here less than a minute ago and may have taken effect in part "
                    "or whole. Check what that write changed. An equal write for another event is "
                    "refused too. To make it safe to retry, run it in a handler with @app.once."
                )

    def remember(self) -> _UnknownOutcome | None:
        """Record that the outcome is unknown, unless the write is idempotent."""
        digest = non_idempotent_digest(self._deployment, self._members)
        if digest is None:
            return None
        task = current_task()
        reference = None if task is None else weakref.ref(task)
        outcome = _UnknownOutcome(digest, reference, time.monotonic() + REFUSAL_WINDOW)
        _history.outcomes.append(outcome)
        return outcome

    def remember_if_partly_applied(self, exc: Exception) -> Steps[bool]:
        """Record a rejected write if it may have changed something first; return whether so."""
        outcome = self.remember()  # first, because the probe below may be cancelled
        if outcome is None:
            return False
        failed = self._members if isinstance(exc, WriteError) else []
        if (bulk := self._operation.bulk) is not None:
            if has_written(bulk):
                return True
            failed = [self._members[error["index"]] for error in bulk.write_errors]
        for member in filter(is_multi, failed):
            if not (yield from self._was_rejected_before_execution(member)):
                return True
        _history.outcomes = [other for other in _history.outcomes if other is not outcome]
        return False

    def _was_rejected_before_execution(self, member: Member) -> Steps[bool]:
        """Return whether a failed update or delete also fails when it matches no document.

        The error code does not tell: BadValue is returned both while parsing and halfway through.
        """
        probe: Command = {
            member.kind: member.namespace.collection,
            f"{member.kind}s": [_matching_nothing(member.statement)],
            "writeConcern": {"w": 1},
        }
        if self._let:
            probe["let"] = self._let
        database = self._operation.client[member.namespace.database]
        codec = self._operation.codec_options
        try:
            reply = yield partial(database.command, probe, codec_options=codec)
        except PyMongoError:
            return False
        return any(not is_infrastructure(error) for error in write_errors_in(reply))


def _matching_nothing(statement: Document) -> Document:
    options = {name: value for name, value in statement.items() if name != "upsert"}
    return {**options, "q": {"$and": [statement["q"], NO_MATCH]}}
