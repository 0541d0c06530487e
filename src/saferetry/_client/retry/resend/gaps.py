"""Decides what the resend of an ordered bulk write does with each gap in the server's history.

The history lists the statements that have had an effect. A *gap* is a statement that is missing
from it although a later one on the same document is there. A plain resend would evaluate the gap
again, and so after its successors.

If one replica set has run the whole command, a gap has changed nothing, because a rollback removes
only the end of the oplog. The resend leaves it out. But mongos sends a command in pieces and goes
on after a write concern error, so a gap may as well have been rolled back, and nothing tells which.
Such a gap gets only a treatment that is right in both cases: what later statements have overwritten
is left out, and the rest is resent if its order does not matter. Otherwise the call raises.

For example, the gap sets `a` and `b` to 1, and its successor has set `a` to 2. The resend sets only
`b` to 1, which repairs a rollback and is harmless without one. Had the successor incremented `a`,
no statement would be right in both cases.

Splitting a write so that no command names a document twice would avoid gaps altogether, but can
cost a healthy cluster most of its speed.

Everything here is a pure function of the statements and the history. `tests/client/retry/model`
checks it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from bson.codec_options import CodecOptions

from saferetry._client.driver.bulk import WriteOperation
from saferetry._client.driver.operation import CODEC_ERRORS
from saferetry._client.driver.types import Document
from saferetry._client.retry.resend.document_keys import Chain, shared_fields, trusted_keys
from saferetry._client.retry.resend.statement_effects import (
    WHOLE,
    Change,
    Effect,
    Path,
    contains,
    effect_of,
    may_overlap,
)

_ASSIGNING = {"$set", "$unset"}
# Two changes of one field by the same one of these operators give the same result in either order.
# Two `$addToSet`s may leave the elements in another order, but MongoDB promises none for them.
_COMMUTING = {"$inc", "$mul", "$min", "$max", "$unset", "$addToSet", "$pull", "$pullAll"}

# By statement id, what is sent in place of a gap; None if it is to change nothing.
type Plan = dict[int, WriteOperation | None]


class History(NamedTuple):
    """What a probe has found: the statement ids that took effect, and those that upserted."""

    executed: set[int]
    upserted: set[int]


class UnsettledGapError(Exception):
    """No treatment of a gap is right both if it changed nothing and if it was rolled back."""


def gaps_in(indexes: Sequence[int], history: History) -> list[int]:
    """Return those of a chain's statement ids that are missing before an executed one."""
    last = max(history.executed.intersection(indexes), default=-1)
    return [index for index in indexes if index < last and index not in history.executed]


def plan_for_one_piece(
    writes: Sequence[WriteOperation], chains: Sequence[Chain], history: History
) -> Plan:
    """Plan the resend of a command that one replica set has run as a whole."""
    gaps = (index for chain in chains for index in gaps_in(chain.indexes, history))
    return dict.fromkeys(index for index in gaps if writes[index].kind != "insert")


def plan_for_pieces(
    writes: Sequence[WriteOperation],
    chains: Sequence[Chain],
    histories: Sequence[History],
    codec: CodecOptions[Any],
) -> Plan:
    """Plan the resend of a command of which any statements may have been rolled back.

    Each resend is in effect a new program: the statements that its probe has not found, in their
    planned form. The next probe shows the gaps in that program.

    The plan assumes that each filter matches at most one document, and that the server would reject
    no statement if they ran one by one. After a rollback, a resent statement may add its fields, or
    its elements of a set, after those of later statements. This function can raise, so it must not
    replace `plan_for_one_piece`, which always has a plan.

    Args:
        writes: the command's statements, as the application gave them.
        chains: those that concern one document.
        histories: what the probe before each resend has found, up to the present one.
        codec: the options with which the statements are encoded.

    Raises:
        UnsettledGapError: there is no such plan.
    """
    plan: Plan = {}
    done: set[int] = set()
    for history in histories:
        if not done <= history.executed:  # a weak write concern has let the evidence roll back
            if not history.executed.isdisjoint(plan):
                raise UnsettledGapError
            plan, done = {}, set()
        for chain in chains:
            remaining = {
                index: write
                for index in chain.indexes
                if index not in done and (write := plan.get(index, writes[index]))
            }
            if gaps := gaps_in(list(remaining), history):
                effects = {
                    index: effect_of(write, chain.key, codec)
                    for index, write in remaining.items()
                    if index <= gaps[-1] or index in history.executed
                }
                plan.update(_settle(effects, history, has_id="_id" in chain.key))
        done = history.executed
    return plan


def may_be_sent_again(writes: Sequence[WriteOperation], codec: CodecOptions[Any]) -> bool:
    """Return whether a second call ends in the right state, whatever the first has left."""
    try:
        all_keys = trusted_keys(writes, codec)
        keys = {name: shared_fields(each.values()) for name, each in all_keys.items()}
        effects = [effect_of(write, keys[write.namespace], codec) for write in writes]
    except CODEC_ERRORS:  # in a command that has not been reached
        return False
    updates = [effect for effect in effects if effect.write.kind == "update"]
    upserts = [update for update in updates if update.may_insert]
    # Otherwise an update that found no document would now find that of a later upsert.
    finds_the_same = upserts == updates or all(each.overwrites(WHOLE) for each in upserts)
    return finds_the_same and all(
        _only_assigns(effect, keys[effect.write.namespace]) for effect in effects
    )


def _only_assigns(effect: Effect, key: list[str]) -> bool:
    """Return whether a statement gives constants to a document that only its key selects."""
    if effect.conditions or not (key and effect.is_understood):
        return False
    if effect.write.kind == "delete":
        return "_id" in key  # otherwise it may find another document
    operators = {change.operator for change in effect.changes}
    return operators <= _ASSIGNING and _inserts_only_its_changes(effect, has_id="_id" in key)


def _settle(effects: dict[int, Effect], history: History, *, has_id: bool) -> Plan:
    """Treat the gaps among the statements on one document, of which the last was executed."""
    if not all(effect.is_understood for effect in effects.values()):
        raise UnsettledGapError
    plan: Plan = dict.fromkeys(_gaps_without_a_document(effects, history, has_id=has_id))
    successors = _Successors(has_id=has_id)
    for index, effect in reversed(effects.items()):
        if index in history.executed:
            successors.prepend(effect)
        elif index not in plan:
            plan[index] = successors.remainder_of(effect)
    dropped = (effects[index] for index, write in plan.items() if write is None)
    if any(effect.write.kind == "insert" for effect in dropped):
        raise UnsettledGapError  # an insert has no form that changes nothing
    return plan


def _gaps_without_a_document(
    effects: dict[int, Effect], history: History, *, has_id: bool
) -> Iterator[int]:
    """Yield the gaps that leave nothing behind, because their successor has found no document.

    Every other gap finds a document, or creates it as its successor has. So from here on, neither
    `upsert` nor `$setOnInsert` matters.
    """
    run: list[int] = []  # the gaps since the last executed statement
    for index, effect in effects.items():
        if index not in history.executed:
            run.append(index)
            continue
        has_inserted = index in history.upserted or effect.write.kind == "insert"
        if has_inserted and (has_id or not _may_add_or_remove(effect)):
            creator = None
            for gap in run:
                if effects[gap].write.kind == "delete" and not effects[gap].conditions:
                    creator = None
                elif creator is None and effects[gap].may_insert:
                    creator = gap
            yield from (gap for gap in run if creator is None or gap < creator)
            if creator is not None and not all(
                _inserts_only_its_changes(each, has_id=has_id)
                for each in (effects[creator], effect)
            ):
                raise UnsettledGapError
        run = []


def _inserts_only_its_changes(effect: Effect, *, has_id: bool) -> bool:
    """Return whether an upsert gives the same result as an update of a document with just a key."""
    if effect.write.kind == "insert" or effect.conditions:
        return False
    chooses_id = not has_id and any(True for _ in effect.values_at(("_id",)))
    return not chooses_id and "$setOnInsert" not in effect.write.statement["u"]


def _may_add_or_remove(effect: Effect) -> bool:
    """Return whether it may change how many documents have a key that is not unique."""
    return effect.write.kind != "update" or (effect.may_insert and bool(effect.conditions))


class _Sort(NamedTuple):
    """What changes have in common if only the last of them matters to a gap."""

    path: Path
    operator: str
    has_condition: bool


class _Successors:
    """The executed statements on a document that follow a gap.

    Args:
        has_id: whether the document's key has its `_id`. Any other key may not be unique.
    """

    def __init__(self, *, has_id: bool) -> None:
        self._has_id = has_id
        self._effects: list[Effect] = []  # the last comes first
        self._reads: set[Path] = set()
        # By top-level field, the last change of each sort. Again the last comes first.
        self._changes: dict[Path, dict[_Sort, Change]] = defaultdict(dict)
        self._erases_fields = False
        self._erases_deletion = False
        self._has_other_documents = False

    def prepend(self, effect: Effect) -> None:
        """Add a statement that precedes all that were added."""
        self._effects.append(effect)
        self._reads |= effect.reads
        # The server adds new fields in the order of their names.
        for change in sorted(effect.changes, key=lambda change: change.path, reverse=True):
            sort = _Sort(change.path, change.operator, bool(effect.conditions))
            self._changes[change.path[:1]].setdefault(sort, change)
        is_delete = effect.write.kind == "delete"
        if effect.write.kind != "insert" and not effect.conditions and effect.overwrites(WHOLE):
            self._erases_fields = True
            self._erases_deletion |= is_delete or effect.may_insert
            self._has_other_documents = False
        elif _may_add_or_remove(effect) and not self._has_id:
            self._erases_fields = False
            self._has_other_documents = True

    def remainder_of(self, gap: Effect) -> WriteOperation | None:
        """Return what has the effect after these statements that a gap would have had before them.

        Fields that the later statements have overwritten are left out, and the result is None if
        nothing remains. If the gap sets a document whose parts they have set or removed, it is
        resent with those changes. Any other change is resent only if its order does not matter: the
        later statements neither read nor write its field, or use the same commuting operator.

        Raises:
            UnsettledGapError: nothing is known to.
        """
        following = self._effects[-1]
        if following.write.kind == "insert" and len(self._effects) == 1 and not self._has_id:
            return _sparing(gap, following.write.statement)
        if self._has_other_documents or (_may_add_or_remove(gap) and not self._has_id):
            raise UnsettledGapError
        if self._erases_deletion if gap.write.kind == "delete" else self._erases_fields:
            return None
        if gap.write.kind != "update":
            raise UnsettledGapError
        if _supersedes(following, gap):
            return None
        if any(map(gap.changes_to, self._reads)):
            raise UnsettledGapError
        changes = [self._moved(each) for each in gap.changes if not self._overwrite(each.path)]
        if not changes:
            return None
        if any(map(self._changes_to, gap.reads)):
            raise UnsettledGapError
        return _with_changes(gap.write, changes)

    def _changes_to(self, path: Path) -> dict[_Sort, Change]:
        fields = self._changes if path == WHOLE else (path[:1], WHOLE)
        return {
            sort: change
            for field in fields
            for sort, change in self._changes.get(field, {}).items()
            if may_overlap(sort.path, path)
        }

    def _overwrite(self, path: Path) -> bool:
        return any(
            change.overwrites(path) and not sort.has_condition and self._stays_in_place(change.path)
            for sort, change in self._changes_to(path).items()
        )

    def _stays_in_place(self, path: Path) -> bool:
        """Return whether nothing, such as `$pop` on its array, can move a value or depend on it."""
        return all(
            sort.operator in _ASSIGNING or contains(path, sort.path)
            for sort in self._changes_to(path)
        )

    def _moved(self, change: Change) -> Change:
        """Return a change with the later assignments to its parts, if it commutes with the rest."""
        for sort, later in reversed(self._changes_to(change.path).items()):
            is_part = later.path != change.path and contains(change.path, later.path)
            if is_part and change.operator == "$set" and not sort.has_condition:
                change = change._replace(operand=_after(later, change.operand, len(change.path)))
            elif not _commute(change, later):
                raise UnsettledGapError
        return change


def _commute(first: Change, second: Change) -> bool:
    """Return whether two changes whose paths may overlap have the same result in either order."""
    if first.operator != second.operator:
        return False
    if first.path == second.path:
        return first.operator in _COMMUTING
    is_nested = contains(first.path, second.path) or contains(second.path, first.path)
    # Writing an element pads its array with nulls, which other operators tell from missing values.
    return not is_nested and first.operator in ("$set", "$inc")


def _supersedes(following: Effect, gap: Effect) -> bool:
    """Return whether the next statement would have matched after a gap too, and overwritten it.

    That is so for a newer version that is stored on the condition that it is newer.
    """
    is_overwritten = all(
        following.overwrites(path)
        # A change to another element of an array may depend on the gap's padding.
        and all(each.overwrites(each.path) for each in following.changes_to(path))
        for path, _, _ in gap.changes
    )
    return is_overwritten and gap.establishes(following.conditions)


def _after(change: Change, document: object, depth: int) -> Document:
    """Return the embedded document at this depth of a change's path, as the change leaves it."""
    if not isinstance(document, Mapping) or change.operator not in _ASSIGNING:
        raise UnsettledGapError
    name = change.path[depth]
    changed = dict(document)
    if depth + 1 < len(change.path):
        if name in changed or change.operator == "$set":
            changed[name] = _after(change, changed.get(name, {}), depth + 1)
    elif change.operator == "$set":
        changed[name] = change.operand
    else:
        changed.pop(name, None)
    return changed


def _with_changes(write: WriteOperation, changes: list[Change]) -> WriteOperation:
    if changes[0].path == WHOLE:
        update = changes[0].operand
    else:
        update = {}
        for path, operator, operand in changes:
            update.setdefault(operator, {})[".".join(path)] = operand
    return write._replace(statement={**write.statement, "u": update})


def _sparing(gap: Effect, inserted: Document) -> WriteOperation:
    """Return a gap that cannot select the document which its only successor has inserted."""
    write = gap.write
    if write.kind == "insert":
        return write
    if gap.may_insert or "_id" in gap.conditions or "_id" not in inserted:
        raise UnsettledGapError
    query = {**write.statement["q"], "_id": {"$ne": inserted["_id"]}}
    return write._replace(statement={**write.statement, "q": query})
