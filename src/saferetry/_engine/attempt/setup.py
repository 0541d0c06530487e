"""Work that a process does once for a client, such as creating an index, whoever asks first."""

import logging
import os
from collections.abc import Callable
from functools import partial

from pymongo import IndexModel
from pymongo.errors import PyMongoError

from saferetry._base.deadline import time_left
from saferetry._base.error_codes import error_name
from saferetry._base.steps import Steps, Wakeup
from saferetry._client.driver.backend import is_async
from saferetry._client.driver.timeouts import remaining_timeout
from saferetry._client.driver.types import AnyClient, AnyCollection
from saferetry._client.retry.client_state import state_of

_MAX_WAIT = 10.0  # seconds

_log = logging.getLogger("saferetry")


class Setup:
    """Lets one of many concurrent callers do idempotent work while the others wait. Thread-safe.

    If it fails, the next one takes over. A caller that has waited for half of its time does the
    work too, so that it depends on no other thread or event loop, and gets an error of its own.

    Attributes:
        is_done: whether the work has succeeded.
    """

    def __init__(self, client: AnyClient) -> None:
        self.is_done = False
        self._client = client
        # By process ID, because a forked process lacks its parent's callers. The first one works.
        self._callers: dict[int, list[Wakeup]] = {}

    def run(self, work: Callable[[], Steps[None]]) -> Steps[None]:
        """Return once the work has succeeded, here or for another caller."""
        if self.is_done:
            return
        callers = self._callers.setdefault(os.getpid(), [])
        wakeup = Wakeup()
        try:
            callers.append(wakeup)
            if callers[0] is not wakeup:
                wait = wakeup.wait_async if is_async(self._client) else wakeup.wait
                yield partial(wait, self._patience())
            if not self.is_done:
                yield from work()
                self.is_done = True
        finally:
            callers.remove(wakeup)
            for caller in callers[: None if self.is_done else 1]:
                caller.set()

    def _patience(self) -> float:
        budget = state_of(self._client).settings.handler_retry_ms / 1000
        return min(_MAX_WAIT, min(budget, time_left(), remaining_timeout() or budget) / 2)


def add_optional_index(collection: AnyCollection, index: IndexModel) -> Steps[None]:
    """Add an index that only saves time to an existing collection. A failure is only logged."""
    key = index.document["key"]
    try:
        existing = yield collection.index_information
        if existing and key not in [dict(each["key"]) for each in existing.values()]:
            # By default, the build would wait for a member that is down.
            yield lambda: collection.create_indexes([index], commitQuorum="majority")
    except PyMongoError as exc:
        _log.warning(
            "cannot add the index %s to %s (%s); queries may read more than they need",
            key,
            collection.name,
            error_name(exc),
        )
