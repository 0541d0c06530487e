"""The tag by which the reaper recognises a handler's transaction in `$currentOp`.

For an idle transaction, `$currentOp` shows nothing that a client can choose except the read
concern. The tag is therefore sent as `afterClusterTime`. Being a time in 1970, it delays no read.
"""

from __future__ import annotations

import zlib
from dataclasses import dataclass

from bson import Timestamp

MAX_ALLOWANCE = 63  # seconds; the server aborts a transaction after 60 by default
_APP_HASHES = 2**18
_FIRST_TIME = 2**24  # release 0.2 uses the time 1, without app and allowance

# All tags are in this half-open range.
LOWEST_TAG = Timestamp(1, 0)
END_OF_TAGS = Timestamp(2 * _FIRST_TIME, 0)


@dataclass(slots=True)
class TransactionTag:
    """Says whose a transaction is.

    Attributes:
        app: a hash of the app's name; -1 for a transaction of release 0.2.
        call: a hash of the app, the handler and the idempotency key.
        allowance: the seconds for which the handler expects to be idle between statements.
    """

    app: int
    call: int
    allowance: int = 0

    @classmethod
    def for_call(cls, app: str, digest: str) -> TransactionTag:
        """Return the tag for the idempotent call with this digest."""
        return cls(app=zlib.crc32(app.encode()) % _APP_HASHES, call=int(digest[:8], 16))

    @classmethod
    def decode(cls, timestamp: Timestamp) -> TransactionTag:
        """Read a tag from a transaction's `afterClusterTime`."""
        if timestamp.time < _FIRST_TIME:
            return cls(app=-1, call=timestamp.inc)
        app, allowance = divmod(timestamp.time - _FIRST_TIME, MAX_ALLOWANCE + 1)
        return cls(app=app, call=timestamp.inc, allowance=allowance)

    def encode(self) -> Timestamp:
        """Return the value for `afterClusterTime`."""
        allowance = min(self.allowance, MAX_ALLOWANCE)
        return Timestamp(_FIRST_TIME + self.app * (MAX_ALLOWANCE + 1) + allowance, self.call)
