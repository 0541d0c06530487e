"""The warning that a handler's batch has waited long for documents that others write too.

Two batches that share one document can only take turns, so such a consumer group does not scale.
No call fails, and only a change of design helps, so the log has to say it.
"""

import logging
from collections import defaultdict

from saferetry._base.log_limit import Throttle
from saferetry._client.retry.retry_log import CallLabel
from saferetry._engine.transaction.contention import Contention

_LONG_WAIT = 10.0  # seconds, which an ordinary burst of conflicts does not reach
_INTERVAL = 600.0  # seconds between two warnings about one handler

_WARNING = (
    "%s: a batch of %s has waited %.0f s for documents in %s that others write too. Batches that "
    "share a document can only take turns, so more consumers or workers do not help. If this "
    "recurs, key the topic by the document that it changes, or see saferetry's "
    "docs/transactions.md#consumers-that-share-documents"
)

_throttles = defaultdict[tuple[str, str], Throttle](lambda: Throttle(_INTERVAL))

_log = logging.getLogger("saferetry")


def warn_of_long_wait(label: CallLabel, contention: Contention) -> None:
    """Warn if a batch that has just ended has lost much time to others. Thread-safe."""
    if not contention.collections or contention.seconds_lost < _LONG_WAIT:
        return
    if _throttles[label.app, label.handler].admit():
        collections = ", ".join(sorted(contention.collections))
        _log.warning(_WARNING, label.app, label.handler, contention.seconds_lost, collections)
