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

from saferetry._driver.operation import Operation
from saferetry._driver.types import Document
from saferetry._retry.write_analysis import is_multi, non_idempotent_digest
from saferetry._steps import Steps, current_task
from saferetry.errors import RetryRefusedError

REFUSAL_WINDOW = 60.0  # seconds; an application's retry loop comes back sooner
_EFFECT_COUNTERS = ("nInserted", "nUpserted", "nModified", "nRemoved")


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
    if operation.bulk is not None:
        statements = [member.statement for member in operation.bulk.members]
    else:
        statements = [*command.get("updates", ()), *command.get("deletes", ())]
    if not any(map(is_multi, statements)):
        return None
    return MultiWrite(operation, statements, command.get("let"))


class MultiWrite:
    """An `update_many`, a `delete_many`, or a bulk write that contains one.

    Args:
        operation: the driver's operation.
        statements: its inserts, updates and deletes, as the server gets them.
        let: the variables that the statements may use.
    """

    def __init__(
        self, operation: Operation, statements: Sequence[Document], let: Document | None
    ) -> None:
        self._bulk = operation.bulk
        self._collection = operation.collection
        self._statements = statements
        self._let = let
        # Identified by servers and not by client, because a loop may create one for each attempt.
        servers = sorted(operation.client.topology_description.server_descriptions())
        self._target = f"{servers} {self._collection.full_name}"

    def refuse_if_repeated(self) -> None:
        """Check the write against those of this thread or task whose outcome is unknown.

        Raises:
            RetryRefusedError: it equals one of them.
        """
        now = time.monotonic()
        _history.outcomes = [outcome for outcome in _history.outcomes if now < outcome.expires]
        if not _history.outcomes:
            return
        digest = non_idempotent_digest(self._target, self._statements)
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
        digest = non_idempotent_digest(self._target, self._statements)
        if digest is None:
            return None
        task = current_task()
        reference = None if task is None else weakref.ref(task)
        outcome = _UnknownOutcome(digest, reference, time.monotonic() + REFUSAL_WINDOW)
        _history.outcomes.append(outcome)
        return outcome

    def remember_if_partly_applied(self, exc: Exception | None) -> Steps[bool]:
        """Record the write if it failed after possibly changing something; return whether so.

        Args:
            exc: the error, or None if the driver's call returned. A bulk write may have errors
                even then, which the driver raises afterwards.
        """
        result: Document = {"writeErrors": [exc.details] if isinstance(exc, WriteError) else []}
        if self._bulk is not None:
            result = self._bulk.result
        if exc is None and not (result["writeErrors"] or result.get("writeConcernErrors")):
            return False
        outcome = self.remember()  # first, because the probe below may be cancelled
        if outcome is None:
            return False
        if result.get("writeConcernErrors") or any(map(result.get, _EFFECT_COUNTERS)):
            return True
        failed = [self._statements[error["index"]] for error in result["writeErrors"]]
        if not (yield from self._were_rejected_before_execution(failed)):
            return True
        _history.outcomes = [other for other in _history.outcomes if other is not outcome]
        return False

    def _were_rejected_before_execution(self, failed: list[Document]) -> Steps[bool]:
        """Return whether the failed multi-updates also fail when they match no document.

        The error code does not tell: BadValue is returned both while parsing and halfway through.
        """
        updates = [_matching_nothing(each) for each in failed if is_multi(each) and "u" in each]
        if not updates:
            return True
        probe = {
            "update": self._collection.name,
            "updates": updates,
            "ordered": False,
            "writeConcern": {"w": 1},
        }
        if self._let:
            probe["let"] = self._let
        codec = self._collection.codec_options
        try:
            reply = yield partial(self._collection.database.command, probe, codec_options=codec)
        except PyMongoError:
            return False
        return len(reply.get("writeErrors", ())) >= len(updates)


def _matching_nothing(update: Document) -> Document:
    conditions = [*update["q"].get("$and", ()), {"_id": {"$in": []}}]
    return {**update, "q": {**update["q"], "$and": conditions}, "upsert": False}
