"""Asks mongos whether a filter leads to one shard, and so to one shard's history of writes.

Since 7.1, mongos accepts an upsert without the shard key in its filter, and runs it in two phases:
it searches all shards, and then writes. It does not remember having inserted, so a resend inserts
again or updates the new document.

For example, a collection is sharded by `tenant`, and an upsert increments a counter by the filter
`{"name": "visits"}`. The first send creates the counter at 1, and a resend would raise it to 2.
The client therefore has mongos explain each shape of filter, and resends only if each plan goes
straight to one shard.
"""

from collections.abc import Hashable, Mapping

from saferetry._base.error_codes import Code, code_of
from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import Namespace
from saferetry._client.driver.resend import Resend, UnsafeResendError
from saferetry._client.driver.types import Document

NO_CHANGE = {"$setOnInsert": {"x": 1}}

_WIRE_VERSION_7_1 = 22


def check_upserts(resend: Resend) -> Steps[None]:
    """Check that mongos routes each upsert of a command straight to one shard.

    Raises:
        UnsafeResendError: it does not.
    """
    connection = resend.connection
    if not connection.is_mongos or connection.max_wire_version < _WIRE_VERSION_7_1:
        return
    by_shape = {
        (each.namespace, _shape(each.statement["q"]), repr(each.statement.get("collation"))): each
        for each in resend.writes
        if each.kind == "update" and each.statement.get("upsert")
    }
    for upsert in by_shape.values():
        if not (yield from _target_of(resend, upsert.namespace, upsert.statement)):
            raise UnsafeResendError(
                "the cluster can apply an upsert twice unless its filter has the whole shard key: "
                "add the shard key, or run the write in a handler with @app.once"
            )


def shard_for(resend: Resend, namespace: Namespace, query: Document) -> Steps[str | None]:
    """Return the one shard that a filter is known to lead to. Any does if nothing is sharded."""
    statement = {"q": query, "collation": {"locale": "simple"}}
    try:
        return (yield from _target_of(resend, namespace, statement))
    except UnsafeResendError:  # before 7.1, mongos rejects an upsert without the shard key
        return None


def _target_of(resend: Resend, namespace: Namespace, upsert: Document) -> Steps[str | None]:
    """Ask for the plan, because the `readWrite` role may not look up the shard key."""
    statement = {"q": upsert["q"], "u": NO_CHANGE, "upsert": True}
    if "collation" in upsert:
        statement["collation"] = upsert["collation"]
    update = {"update": namespace.collection, "updates": [statement], **resend.variables}
    explain = {"explain": update, "verbosity": "queryPlanner"}
    try:
        reply = yield from resend.probe(namespace.database, explain, same_txn_number=False)
    except UnsafeResendError as exc:
        if code_of(exc.__cause__) != Code.NAMESPACE_NOT_FOUND:
            raise
        # The write will create its database, and in it a collection that is not sharded.
        return f"the future primary shard of {namespace.database}"
    plan = reply.get("queryPlanner", {}).get("winningPlan", {})
    shards = plan.get("shards", ())
    # The input stage is the first phase, which searches the shards.
    return shards[0]["shardName"] if len(shards) == 1 and "inputStage" not in plan else None


def _shape(value: object) -> Hashable:
    """Return a filter with types in place of its values."""
    if isinstance(value, Mapping):
        return tuple((name, _shape(part)) for name, part in value.items())
    if isinstance(value, list | tuple):
        return tuple(map(_shape, value))
    return type(value).__name__
