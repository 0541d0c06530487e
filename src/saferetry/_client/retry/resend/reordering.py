"""Notices that an operation of an ordered bulk write has taken effect after a later one.

When a shard fails over, mongos sends it a command again without asking the client. The shard skips
the operations in its history, but evaluates again those that changed nothing. If a price is 5, "set
it to 5, then to 7" ends at 5, and the write is acknowledged. No client can prevent that, so the
call raises.

There are two kinds of evidence. A reply lists the operations that the server has skipped. In the
example it lists only the second, although a probe finds both in the history, so the first must have
had its effect afterwards. If the reply is lost, only the documents can tell: the client counts
those that have the earlier price and not the later one.
"""

from bisect import bisect
from collections import defaultdict
from collections.abc import Hashable, Iterator, Sequence
from contextlib import suppress
from typing import NamedTuple

from saferetry._base.steps import Steps
from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.driver.resend import Resend, UnsafeResendError
from saferetry._client.driver.types import Command, Document
from saferetry._client.retry.resend.document_keys import (
    Keys,
    chains_by_key,
    comparable,
    equal_to,
    flattened,
    keys_of,
    trusted_keys,
)
from saferetry._client.retry.resend.statement_effects import Effect, Path, contains, effect_of

_FILTERS_PER_QUERY = 1_000

type _Group = list[int]  # statement ids, in ascending order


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
        """Return whether a reply must be examined, because of the operations it has skipped."""
        if skipped <= self._explained or not depends_on_order(resend.command):
            return False
        self._explained |= skipped
        writes = resend.writes
        groups = _may_share_a_document(trusted_keys(writes, resend.operation.codec_options))
        if not any(_overtaken(group, writes, skipped) for group in groups):
            return False
        self._skipped = skipped
        return True

    def finds_reordering(
        self, resend: Resend, writes: Sequence[WriteOperation], keys: Keys, executed: set[int]
    ) -> Steps[bool]:
        """Return whether there is evidence that the operations in the history ran out of order."""
        if self._skipped:
            groups = _may_share_a_document(keys)
            if _reply_shows_reordering(groups, writes, executed, self._skipped):
                return True
        self._skipped = set()
        self._explained |= executed
        if not resend.connection.is_mongos:
            return False
        histories = _histories(writes, keys_of(writes, resend.operation.codec_options), executed)
        return (yield from _documents_show_reordering(resend, histories))


def depends_on_order(command: Document) -> bool:
    """Return whether a later operation of a command could change what an earlier one does.

    Inserts are never no-ops, and later deletes cannot make an earlier one match.
    """
    return "insert" not in command and "delete" not in command


def _may_share_a_document(all_keys: Keys) -> list[_Group]:
    """Group the operations so that those of different groups concern different documents."""
    return [chain.indexes for chain in chains_by_key(all_keys)]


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
    """Return whether a document is as an operation has left it, and not as a later one has.

    This check is sure to notice a reordering only among upserts by one key that set, unset or
    replace top-level fields.
    """
    stale: dict[Namespace, list[Document]] = defaultdict(list)
    stored_again: dict[Namespace, list[Document]] = defaultdict(list)
    for key, writes in histories:
        last = writes[-1]
        queries = (flattened(write.statement["q"]) for write in writes if write.kind != "insert")
        if "_id" not in key and any(query.keys() != key.keys() for query in queries):
            continue  # further conditions may have selected different documents
        effects = [effect_of(write, key, resend.operation.codec_options) for write in writes]
        if signs := list(_signs_of_reordering(effects)):
            stale[last.namespace].append({**equal_to(key), "$or": signs})
        if last.kind != "delete" and any(write.kind == "delete" for write in writes):
            stored_again[last.namespace].append(equal_to(key))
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


def _signs_of_reordering(effects: list[Effect]) -> Iterator[Document]:
    """Yield filters that match the document only if a write has come after a later one.

    The server compares the values, because only it knows the collection's collation.
    """
    *earlier, last = effects
    updates = [each for each in earlier if each.write.kind == "update"]  # inserts never run again
    if last.write.kind == "delete":
        for update in updates:
            if left := [
                test for path in _assigned_paths(update) if (test := _test_for(update, path))
            ]:
                yield {"$and": left}
        return
    for path in {path for effect in effects for path in _assigned_paths(effect)}:
        *others, latest = (effect for effect in effects if effect.changes_to(path))
        final = _test_for(latest, path)
        tests = (_test_for(each, path) for each in others if each.write.kind == "update")
        stale = {comparable(test): test for test in tests if test and test != final}
        if final and stale:
            yield {"$or": list(stale.values()), "$nor": [final]}


def _assigned_paths(effect: Effect) -> Iterator[Path]:
    """Yield the fields that an operation sets to constants or removes."""
    for path, operator, operand in effect.changes:
        if path not in ((), ("_id",)) and operator in ("$set", "$unset"):
            yield path
        elif not path and operator == "$set":
            names = operand.keys() - {"_id"}  # which a replacement keeps without naming it
            yield from ((name,) for name in names if "$" not in name and "." not in name)


def _test_for(effect: Effect, path: Path) -> Document | None:
    """Return a filter for what an operation leaves in a field; None if that depends on the data."""
    field = ".".join(path)
    for value in effect.values_at(path):
        return {field: {"$eq": value}}
    is_removed = any(
        contains(change.path, path)
        and (change.operator == "$unset" or (change.operator == "$set" and len(path) == 1))
        for change in effect.changes_to(path)
    )
    # An element that is removed from an array becomes null.
    return {field: {"$exists": False}} if is_removed and not any(map(str.isdigit, path)) else None
