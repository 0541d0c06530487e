"""A transaction's read and write concerns: saferetry's minimum, or the client's if stronger."""

from __future__ import annotations

from pymongo.read_concern import ReadConcern
from pymongo.write_concern import WriteConcern

from saferetry._driver.types import AnyClient

# Transactions do not support "linearizable". "majority" is as recent, whereas "snapshot" can miss
# a write that was acknowledged just before the call, and so is never the default.
_READ_LEVELS = {"majority": "majority", "linearizable": "majority", "snapshot": "snapshot"}


def read_concern_for(client: AnyClient) -> ReadConcern:
    """Return the transaction's read concern."""
    return ReadConcern(_READ_LEVELS.get(client.read_concern.level or "", "local"))


def commit_concern_for(client: AnyClient, seconds: float) -> WriteConcern:
    """Return the majority write concern of the commit, which waits for at most this long."""
    journal = client.write_concern.document.get("j") or None
    return WriteConcern("majority", wtimeout=int(seconds * 1000) + 1, j=journal)


def additional_concern_for(client: AnyClient, seconds: float) -> WriteConcern | None:
    """Return the client's write concern if a majority may not satisfy it.

    A number of members or a custom mode can be weaker or stronger than a majority, depending on
    the replica set. The commit therefore waits for both.
    """
    options = client.write_concern.document
    if options.get("w", 1) in (0, 1, "majority"):
        return None
    wtimeout = options.get("wtimeout") or int(seconds * 1000) + 1
    return WriteConcern(options["w"], wtimeout=wtimeout, j=options.get("j"))
