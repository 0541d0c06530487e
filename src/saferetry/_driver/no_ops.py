"""Makes the resend of ordered updates safe although some of them changed nothing."""

from __future__ import annotations

from typing import Any

from saferetry._driver.bulk import CollectionBulk
from saferetry._driver.types import AnySession, Document
from saferetry._steps import Steps


def neutralize_no_ops(bulk: CollectionBulk, session: AnySession, conn: Any) -> Steps[None]:
    """Keep the updates that changed nothing from being evaluated again in a resend.

    The server deduplicates only updates that had an effect. The others would run again and
    see the changes of their successors. A probe with an unknown operator, under the same
    `txnNumber`, tells them apart without writing: executed statements are answered from the
    session's history, and all others fail to parse.
    """
    run = bulk._raw.current_run
    first = run.idx_offset
    members = run.ops[first : first + conn.max_write_batch_size]
    database = bulk.collection.database
    # Automatic encryption rejects the unknown operator before it reaches the server.
    if len(members) <= 1 or database.client.options.auto_encryption_opts:
        return
    probe = {
        "update": bulk.collection.name,
        "updates": [{"q": {}, "u": {"$saferetry": 1}}] * len(members),
        "ordered": False,
    }
    reply = yield lambda: conn.command(
        database.name, probe, session=session, client=database.client, retryable_write=True
    )
    no_effect = {error["index"] for error in reply.get("writeErrors", ())}
    last_effect = max(set(range(len(members))) - no_effect, default=0)
    for index in no_effect & set(range(last_effect)):
        run.ops[first + index] = _as_no_op(members[index])


def _as_no_op(update: Document) -> Document:
    """Return an update statement that matches the same documents and changes nothing."""
    options = {name: value for name, value in update.items() if name != "arrayFilters"}
    return {**options, "u": {"$setOnInsert": {"x": 1}}, "upsert": False}
