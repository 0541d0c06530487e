"""Notices that an operation of an ordered bulk write has taken effect after a later one.

When a shard fails over, mongos sends it a command again without asking the client. The shard skips
the operations in its history, but evaluates again those that changed nothing. "Set to 5, set to 7"
then ends at 5, and the write is acknowledged. No client can prevent that, so the call raises.

There are two kinds of evidence. A reply lists the operations that the server has skipped. If the
reply is lost, only the documents can tell.
"""

from __future__ import annotations

from bisect import bisect
from collections import defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from contextlib import suppress
from typing import NamedTuple, TypeAlias

from saferetry._base.steps import Steps
from saferetry._driver.bulk import Namespace, WriteOperation
from saferetry._driver.resend import Resend, UnsafeResendError
from saferetry._driver.types import Command, Document
from saferetry._retry.document_keys import Keys, comparable, group_by, keys_of, shared_fields

_FILTERS_PER_QUERY = 1_000
_ASSIGNING_OPERATORS = {"$set", "$setOnInsert"}
_REORDERED = (
    "the server has itself repeated a part of it, as mongos does when a shard fails over, and an "
    "operation seems to have overwritten a later one: send the write again if that is safe, or run "
    "it in a handler with @app.once"
)

_Group: TypeAlias = list[int]  # statement ids, in ascending order


class _History(NamedTuple):
    """The executed operations whose filters have the same `_id`, or else the same equalities."""

    key: Document
    writes: list[WriteOperation]


class OrderCheck:
    """What is known about the order in which one command's operations have taken effect."""

    def __init__(self) -> None:
        self._explained: set[int] = set()  # operations that the server is expected to skip
        self._skipped: set[int] = set()  # those of a reply that has not been examined yet

    def casts_doubt(self, skipped: set[int], resend: Resend) -> bool:
        """Return whether a reply needs `examine`, because of the operations that it has skipped."""
        if skipped <= self._explained or not depends_on_order(resend.command):
            return False
        self._explained |= skipped
        writes = resend.writes
        groups = _may_share_a_document(keys_of(writes, resend.operation.codec_options))
        if not any(_overtaken(group, writes, skipped) for group in groups):
            return False
        self._skipped = skipped
        return True

    def examine(
        self, resend: Resend, writes: Sequence[WriteOperation], keys: Keys, executed: set[int]
    ) -> Steps[None]:
        """Check the order of the operations that are in the server's history.

        Raises:
            UnsafeResendError: there is evidence that it was wrong.
        """
        if self._skipped:
            groups = _may_share_a_document(keys)
            if _reply_shows_reordering(groups, writes, executed, self._skipped):
                raise UnsafeResendError(_REORDERED)
        self._skipped = set()
        self._explained |= executed
        if not resend.connection.is_mongos:
            return
        if (yield from _documents_show_reordering(resend, _histories(writes, keys, executed))):
            raise UnsafeResendError(_REORDERED)


def depends_on_order(command: Document) -> bool:
    """Return whether a later operation of a command could change what an earlier one does.

    Inserts are never no-ops, and later deletes cannot make an earlier one match.
    """
    return "insert" not in command and "delete" not in command


def _may_share_a_document(all_keys: Keys) -> list[_Group]:
    """Group the operations so that those of different groups concern different documents."""
    return [
        group
        for keys in all_keys.values()
        for group in group_by(keys, shared_fields(keys.values()))
    ]


def _histories(writes: Sequence[WriteOperation], keys: Keys, executed: set[int]) -> list[_History]:
    """Return the history of each document that several of the executed operations name."""
    histories: dict[Hashable, _History] = {}
    for index, write in enumerate(writes):
        key = keys[write.namespace][index]
        if not (key and index in executed):
            continue
        name = {field: key[field] for field in (["_id"] if "_id" in key else sorted(key))}
        history = histories.setdefault((write.namespace, comparable(name)), _History(name, []))
        history.writes.append(write)
    return [history for history in histories.values() if len(history.writes) > 1]


def _overtaken(
    group: _Group, writes: Sequence[WriteOperation], skipped: set[int]
) -> list[tuple[int, int]]:
    """Pair each operation that the server has evaluated with the next one that it has skipped."""
    later = [index for index in group if index in skipped]
    return [
        (index, later[bisect(later, index)])
        for index in group
        if later and index < later[-1] and index not in skipped and writes[index].kind != "insert"
    ]


def _reply_shows_reordering(
    groups: list[_Group], writes: Sequence[WriteOperation], executed: set[int], skipped: set[int]
) -> bool:
    """Return whether an operation has had an effect although a later one had already run.

    mongos sends a write in pieces, so the earlier operation may instead belong to a piece that was
    not repeated. That is proven by one between the two that has run for the first time.
    """
    undisturbed = (group for group in groups if skipped.isdisjoint(group))
    first_runs = sorted(index for group in undisturbed for index in group if index in executed)
    return any(
        earlier in executed and bisect(first_runs, earlier) == bisect(first_runs, later)
        for group in groups
        for earlier, later in _overtaken(group, writes, skipped)
    )


def _documents_show_reordering(resend: Resend, histories: list[_History]) -> Steps[bool]:
    """Return whether a document is as an operation has left it, and not as a later one has."""
    stale: dict[Namespace, list[Document]] = defaultdict(list)
    stored_again: dict[Namespace, list[Document]] = defaultdict(list)
    for key, writes in histories:
        last = writes[-1]
        queries = (write.statement["q"] for write in writes if write.kind != "insert")
        if "_id" not in key and any(query.keys() != key.keys() for query in queries):
            continue  # further conditions may have selected different documents
        stale[last.namespace] += _filters_for_stale_values(key, writes)
        if last.kind != "delete" and any(write.kind == "delete" for write in writes):
            stored_again[last.namespace].append(_equal_to(key))
    with suppress(UnsafeResendError):  # a client that may not read goes on as PyMongo does
        for namespace, filters in stale.items():
            if (yield from _count_matches(resend, namespace, filters)):
                return True
        for namespace, filters in stored_again.items():
            if (yield from _count_matches(resend, namespace, filters)) < len(filters):
                return True
    return False


def _count_matches(resend: Resend, namespace: Namespace, filters: list[Document]) -> Steps[int]:
    matches = 0
    for first in range(0, len(filters), _FILTERS_PER_QUERY):
        query = {"$or": filters[first : first + _FILTERS_PER_QUERY]}
        command: Command = {"count": namespace.collection, "query": query}
        reply = yield from resend.probe(namespace.database, command, same_txn_number=False)
        matches += reply["n"]
    return matches


def _filters_for_stale_values(key: Document, writes: list[WriteOperation]) -> Iterator[Document]:
    """Yield filters that match the document only if a write has come after a later one.

    The server compares the values, because only it knows the collection's collation.
    """
    *earlier, last = writes
    final = _final_values(writes)
    for write in earlier:
        stale = {} if write.kind == "insert" else _assignments(write)  # inserts never run again
        if last.kind == "delete":
            if stale:
                yield {"$and": [_equal_to(key), _equal_to(stale)]}
        elif shared := [path for path in stale if path in final]:
            had = {path: stale[path] for path in shared}
            has = {path: final[path] for path in shared}
            yield {"$and": [_equal_to(key), _equal_to(had)], "$nor": [_equal_to(has)]}


def _final_values(writes: list[WriteOperation]) -> Document:
    """Return the values that a document is known to have after these writes."""
    final: dict[str, object] = {}
    for write in writes:
        update = write.statement.get("u") if write.kind == "update" else None
        if isinstance(update, Mapping) and update and update.keys() <= _ASSIGNING_OPERATORS:
            fields = {path.partition(".")[0] for path in update.get("$set", ())}
            final = {path: final[path] for path in final if path.partition(".")[0] not in fields}
        else:
            final = {}
        final.update(_assignments(write))
    return final


def _assignments(write: WriteOperation) -> Document:
    """Return the fields that an operation sets to constants."""
    update = write.statement if write.kind == "insert" else write.statement.get("u")
    if not isinstance(update, Mapping):  # a delete or a pipeline
        return {}
    is_whole_document = not any(name.startswith("$") for name in update)
    assigned = update if is_whole_document else update.get("$set", {})
    return {path: value for path, value in assigned.items() if "$" not in path}


def _equal_to(values: Document) -> Document:
    return {field: {"$eq": value} for field, value in values.items()}
