"""Warns of the overdue calls and timers whose function no running worker seems to have.

Lacking a function is normal for an old worker beside a new release. A worker that has it claims the
call which has been due longest, even if it is far behind. So a function counts as unserved only if
two searches in a row find the same call at the head of its queue.
"""

import logging
import threading
from collections.abc import Iterable
from functools import partial

from bson import ObjectId

from saferetry._base import clock
from saferetry._base.steps import Steps
from saferetry._client.driver.types import Document
from saferetry._worker.outbox.calls.functions import AfterCommitFunction
from saferetry._worker.outbox.store import IS_WAITING_CALL, OutboxStore, as_scheduled, function_in
from saferetry._worker.runtime.background import in_background
from saferetry._worker.runtime.blocking import StepRunner

# The seconds between searches, and for which a call must have been due at the first of two.
_INTERVAL = 30.0

_log = logging.getLogger("saferetry")


class UnclaimedCalls:
    """Searches for such calls, and warns once for each function. For one thread at a time.

    Args:
        store: the app's outbox.
        functions: those that this worker has.
        run_steps: runs operations on the app's client.
    """

    def __init__(
        self, store: OutboxStore, functions: Iterable[AfterCommitFunction], run_steps: StepRunner
    ) -> None:
        self._store = store
        self._run_steps = run_steps
        self._ignored = [name for each in functions for name in each.stored_names]
        self._heads: set[ObjectId] = set()
        self._searched_at = clock.monotonic()

    def search_if_due(self) -> bool:
        """Return whether it has searched, which an idle worker does in place of one poll."""
        if clock.monotonic() - self._searched_at < _INTERVAL:
            return False
        self._search()
        self._searched_at = clock.monotonic()
        return True

    def watch(self, stopping: threading.Event) -> None:
        """Keep searching, in a worker that has no functions and so makes no polls."""
        while not stopping.wait(_INTERVAL):
            self._search()

    def _search(self) -> None:
        earlier, self._heads = self._heads, set()
        try:
            heads = self._run_steps(in_background(self._find_heads()))
        except Exception:  # noqa: BLE001 - a hint must not end the run, and others report an outage
            return
        self._heads = {head["_id"] for head in heads}
        for name in {function_in(head["call"]) for head in heads if head["_id"] in earlier}:
            self._ignored += [name, as_scheduled(name)]
            _log.warning(
                "%s: calls of %s are overdue. This worker has no such function, and no other "
                "worker is claiming them. `saferetry status` shows the remedy",
                self._store.app,
                name,
            )

    def _find_heads(self) -> Steps[list[Document]]:
        """Return the first overdue call of each other function, reading one document for each."""
        is_overdue = {"$lte": ["$due", {"$subtract": ["$$NOW", round(_INTERVAL * 1000)]}]}
        heads: list[Document] = []
        while True:
            others = {"$exists": True, "$nin": self._ignored + [each["call"] for each in heads]}
            query = {"app": self._store.app, "call": others, **IS_WAITING_CALL, "$expr": is_overdue}
            find = partial(
                self._store.collection.find_one, query, ["call"], sort=[("call", 1), ("due", 1)]
            )
            head = yield from self._store.read_calls(find)
            if head is None:
                return heads
            heads.append(head)
