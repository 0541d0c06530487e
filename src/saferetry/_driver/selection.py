"""Splits a long server selection into slices, so that the wait can be reported while it lasts.

A hook in the driver's own loop would run under the topology's lock, where a log handler that writes
to MongoDB would deadlock.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable
from typing import Any

from pymongo.errors import ServerSelectionTimeoutError
from pymongo.topology_description import TOPOLOGY_TYPE

from saferetry._deadline import time_left
from saferetry._driver.timeouts import remaining_timeout
from saferetry._driver.waits import selection_wait
from saferetry._steps import Steps

_SLICE = 1.0  # seconds


def is_reportable_wait(client: Any, session: Any) -> bool:
    """Return whether the selection is likely to wait, and the session's observer can be told."""
    if client._topology is not None:  # None until an SRV name is resolved
        description = client._topology.description
        kind = description.topology_type
        if kind == TOPOLOGY_TYPE.ReplicaSetWithPrimary or (
            kind != TOPOLOGY_TYPE.ReplicaSetNoPrimary and description.has_known_servers
        ):
            return False
    # The end of a slice would unpin a transaction from its mongos.
    return getattr(session, "observer", None) is not None and not session._pinned_address


def select_in_slices(client: Any, session: Any, select: Callable[[], Any]) -> Steps[Any]:
    """Wait as long as `select` would, and call the session's observer after each slice."""
    yield client._get_topology  # starts background tasks, which must not inherit a slice
    timeout = min(remaining_timeout() or client.options.server_selection_timeout, time_left())
    if timeout <= 2 * _SLICE:
        return (yield select)
    started = time.monotonic()
    while True:
        remaining = max(0.0, started + timeout - time.monotonic())
        is_last = remaining <= 2 * _SLICE
        try:
            with selection_wait(remaining if is_last else _SLICE):
                return (yield select)
        except ServerSelectionTimeoutError as exc:
            if is_last:
                exc.args = (re.sub(r"Timeout: \S+s,", f"Timeout: {timeout}s,", str(exc)),)
                raise
            session.observer.on_no_server(exc, started)
