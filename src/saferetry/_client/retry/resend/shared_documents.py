"""Asks the server whether filters with different values select one document.

The filters `{"_id": 1, "tier": "gold"}` and `{"_id": 1, "tier": "basic"}` exclude each other if
`tier` is a string, but not if it is an array with both values. A default collation can also make
two values equal. The text of a write does not tell, so the client asks when a gap depends on it.

The question is an update that changes nothing and counts its matches. Unlike a `count`, it needs no
privilege that the other checks before a resend do not need.
"""

from collections.abc import Iterator, Mapping, Sequence

from saferetry._base.error_codes import classify
from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import Namespace, WriteOperation, write_errors_in
from saferetry._client.driver.resend import Resend, UnsafeResendError
from saferetry._client.driver.types import Command, Document
from saferetry._client.retry.resend.document_keys import (
    Chain,
    equal_to,
    flattened,
    group_by,
    shared_fields,
)
from saferetry._client.retry.resend.gaps import History, gaps_in
from saferetry._client.retry.resend.shard_targeting import NO_CHANGE, shard_for
from saferetry._client.retry.resend.statement_effects import effect_of, path_of


def keys_select_different_documents(
    resend: Resend, keys: Mapping[int, Document], chains: Sequence[Chain], history: History
) -> Steps[bool]:
    """Return whether it is proven that no other key in its chain selects a gap's document.

    Args:
        resend: the command.
        keys: the whole keys of its operations on one collection.
        chains: those that have gaps. They were formed without the fields that are in doubt.
        history: what the probe has found.
    """
    fields = shared_fields(keys.values())
    doubtful = [field for field in fields if field not in chains[0].key]
    mixed = [each.indexes for each in chains if len(_distinct(keys, each.indexes, doubtful)) > 1]
    if not mixed:
        return True
    writes = resend.writes
    members = [index for indexes in mixed for index in indexes]
    if any(_may_assign(resend, writes[index], doubtful) for index in members):
        return False  # the documents no longer show what the filters have found
    gaps = [index for indexes in mixed for index in gaps_in(indexes, history)]
    filters = [equal_to(key) for key in _distinct(keys, gaps, fields)]
    if not (yield from _is_cheap(resend, [writes[index] for index in gaps], filters[0])):
        return False
    overlaps = [
        overlap
        for field in doubtful
        for overlap in _two_of(field, [key[field] for key in _distinct(keys, members, [field])])
    ]
    namespace = writes[gaps[0]].namespace
    # The server plans each clause of an `$or` by itself, which takes seconds for thousands. So the
    # first question has none, but it also selects documents that mix the values of several gaps.
    among = {name: {"$in": [key[name] for key in _distinct(keys, gaps, [name])]} for name in fields}
    if (yield from _matches_nothing(resend, namespace, {**among, "$nor": [{"$nor": overlaps}]})):
        return True
    exact = {"$and": [{"$or": filters}, {"$or": overlaps}]}
    return (yield from _matches_nothing(resend, namespace, exact))


def _distinct(
    keys: Mapping[int, Document], indexes: list[int], fields: list[str]
) -> list[Document]:
    """Return each combination of values that these operations have in these fields."""
    groups = group_by({index: keys[index] for index in indexes}, fields)
    return [{field: keys[group[0]][field] for field in fields} for group in groups]


def _may_assign(resend: Resend, write: WriteOperation, fields: list[str]) -> bool:
    """Return whether an operation may write one of these fields, or delete its document."""
    if write.kind == "insert":
        return False  # its key has all that it stores there
    effect = effect_of(write, (), resend.operation.codec_options)
    update = effect.write.statement.get("u")
    on_insert = update.get("$setOnInsert", ()) if isinstance(update, Mapping) else ()
    initialized = {path_of(name)[0] for name in on_insert}
    return any(effect.changes_to(path) or path[0] in initialized for path in map(path_of, fields))


def _is_cheap(resend: Resend, gaps: list[WriteOperation], query: Document) -> Steps[bool]:
    """Return whether a filter on these fields has an index, or is all that the gaps filter by."""
    filters = (flattened(gap.statement["q"]) for gap in gaps if gap.kind != "insert")
    if "_id" in query or all(each.keys() == query.keys() for each in filters):
        return True
    return (yield from shard_for(resend, gaps[0].namespace, query)) is not None


def _two_of(field: str, values: list[object]) -> Iterator[Document]:
    """Yield filters of which a document matches one if its field matches two of these values.

    Any two positions in the list differ in some bit, so a filter for each bit covers all pairs.
    """
    for bit in range((len(values) - 1).bit_length()):
        halves: tuple[list[object], list[object]] = ([], [])
        for position, value in enumerate(values):
            halves[(position >> bit) & 1].append(value)
        yield {"$and": [{field: {"$in": half}} for half in halves]}


def _matches_nothing(resend: Resend, namespace: Namespace, query: Document) -> Steps[bool]:
    """Return whether the server has answered that no document matches."""
    statement = {"q": query, "u": NO_CHANGE, "multi": True}
    command: Command = {"update": namespace.collection, "updates": [statement]}
    try:
        reply = yield from resend.probe(namespace.database, command, same_txn_number=False)
    except UnsafeResendError:
        return False
    for error in write_errors_in(reply):
        if classify(error).may_pass:
            raise error
        return False
    return not reply["n"]
