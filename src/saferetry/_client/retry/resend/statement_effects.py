"""Describes what a statement reads and writes in its document, as far as its text tells.

`gaps.py` may leave a statement out, or resend it after its successors, only if that cannot change
the result. To decide that, it needs each statement as a list of changes and conditions.

For example, take the filter `{"_id": 1, "stock": {"$gt": 0}}` with the update
`{"$inc": {"stock": -1}, "$set": {"sold": True}}`. It reads `stock`, changes `stock` depending on
its old value, and overwrites `sold`. A statement that is harder to analyse, such as a pipeline,
counts as reading and changing the whole document.
"""

import datetime as dt
import operator
from collections import defaultdict
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from functools import cached_property
from typing import Any, NamedTuple

from bson import ObjectId, Timestamp
from bson.codec_options import CodecOptions

from saferetry._client.driver.bulk import WriteOperation
from saferetry._client.driver.types import Document
from saferetry._client.retry.resend.document_keys import as_sent, flattened, has_operators

type Path = tuple[str, ...]  # the parts of a field's name

WHOLE: Path = ()  # the path of the document itself
COMPUTED = "computed"  # in place of an operator, if the result may depend on any field

# Each of these changes the field that it names, and reads no other.
_LOCAL_OPERATORS = {
    *("$set", "$unset", "$setOnInsert", "$currentDate", "$inc", "$mul", "$min", "$max", "$bit"),
    *("$push", "$pop", "$addToSet", "$pull", "$pullAll"),
}
COMPARISONS = {"$lt": operator.lt, "$lte": operator.le, "$gt": operator.gt, "$gte": operator.ge}
_ORDERED_TYPES = (int | float, dt.datetime, ObjectId, Timestamp)  # no collation affects them


class Change(NamedTuple):
    """One operator's work on one field. A replacement is a `$set` of the whole document."""

    path: Path
    operator: str
    operand: Any = None

    def overwrites(self, path: Path) -> bool:
        """Return whether it leaves no trace of an earlier change to a path."""
        # Removing a nested field leaves the parents that the earlier change may have created.
        is_blind = self.operator in ("$set", "$currentDate") or (
            self.operator == "$unset" and len(self.path) <= 1
        )
        return is_blind and contains(self.path, path)


@dataclass(frozen=True)
class Effect:
    """A statement on the document with a certain key.

    Attributes:
        write: the statement, as the server receives it.
        conditions: the rest of its filter, beside the key.
        changes: what it does to a document that exists. A delete is an `$unset` of the whole.
        is_understood: false if it has an operator that is unknown here, or chooses its document.
    """

    write: WriteOperation
    conditions: Document
    changes: list[Change]
    is_understood: bool = True

    @property
    def may_insert(self) -> bool:
        """Whether it is an insert or an upsert."""
        return self.write.kind == "insert" or bool(self.write.statement.get("upsert"))

    @property
    def reads(self) -> set[Path]:
        """The paths on which it depends, apart from each operator's own field."""
        is_computed = any(change.operator == COMPUTED for change in self.changes)
        return {WHOLE} if is_computed else set(_tested_paths(self.conditions))

    def overwrites(self, path: Path) -> bool:
        """Return whether it leaves no trace of an earlier change to a path, if it matches."""
        return any(change.overwrites(path) for change in self.changes_to(path))

    def changes_to(self, path: Path) -> list[Change]:
        """Return its changes that may affect what a filter finds at a path."""
        if path == WHOLE:
            return self.changes
        near = self._by_field[path[:1]] + self._by_field[WHOLE]
        return [change for change in near if may_overlap(change.path, path)]

    @cached_property
    def _by_field(self) -> dict[Path, list[Change]]:
        changes = defaultdict(list)
        for change in self.changes:
            changes[change.path[:1]].append(change)
        return changes

    def establishes(self, query: Document) -> bool:
        """Return whether a document is sure to match a filter after this statement has matched."""
        return all(self._establishes(name, condition) for name, condition in query.items())

    def _establishes(self, name: str, condition: Any) -> bool:
        if name in ("$and", "$or"):
            return (all if name == "$and" else any)(map(self.establishes, condition))
        if name.startswith("$"):
            return False
        path = path_of(name)
        if not self.changes_to(path):
            return name in self.conditions and repr(self.conditions[name]) == repr(condition)
        return any(_holds(condition, value) for value in self.values_at(path))

    def values_at(self, path: Path) -> Iterator[object]:
        """Yield the constant that it assigns to a path, if there is one."""
        for change in self.changes_to(path):
            if change.operator == "$set" and contains(change.path, path):
                value = change.operand
                for name in path[len(change.path) :]:
                    if not isinstance(value, Mapping) or name not in value:
                        return
                    value = value[name]
                yield value


def effect_of(write: WriteOperation, key: Collection[str], codec: CodecOptions[Any]) -> Effect:
    """Describe a statement whose document is named by the fields in `key`."""
    statement = as_sent(write.statement, codec)
    write = write._replace(statement=statement)
    if write.kind == "insert":
        return Effect(write, {}, [Change(WHOLE, "$set", statement)])
    conditions = {
        name: condition
        for name, condition in flattened(statement["q"]).items()
        if name not in key or (has_operators(condition) and len(condition) > 1)
    }
    if write.kind == "delete":
        return Effect(write, conditions, [Change(WHOLE, "$unset")])
    update = statement["u"]
    is_understood = "sort" not in statement
    changes = [Change(WHOLE, COMPUTED)]
    if has_operators(update):
        is_understood &= all(
            name in (*_LOCAL_OPERATORS, "$rename") and isinstance(fields, Mapping)
            for name, fields in update.items()
        )
        if is_understood and "$rename" not in update:
            named = [
                Change(path_of(field), name, operand)
                for name, fields in update.items()
                for field, operand in fields.items()
                if name != "$setOnInsert"
            ]
            if not any(part.startswith("$") for change in named for part in change.path):
                changes = named
    elif isinstance(update, Mapping):
        changes = [Change(WHOLE, "$set", update)]
    return Effect(write, conditions, changes, is_understood)


def path_of(field: str) -> Path:
    """Return the path of a field in dot notation."""
    return tuple(field.split("."))


def contains(outer: Path, inner: Path) -> bool:
    """Return whether a path is the same as another, or leads to it."""
    return inner[: len(outer)] == outer


def may_overlap(first: Path, second: Path) -> bool:
    """Return whether two paths may lead to the same data, also through an array."""
    for depth, (one, other) in enumerate(zip(first, second, strict=False)):
        if one != other:
            return depth > 0 and (one.isdigit() or other.isdigit())
    return True


def _tested_paths(query: Document) -> Iterator[Path]:
    for name, condition in query.items():
        if name in ("$and", "$or", "$nor"):
            for clause in condition:
                yield from _tested_paths(clause)
        else:
            yield WHOLE if name.startswith("$") else path_of(name)


def _holds(condition: Any, value: Any) -> bool | None:
    """Return whether a value meets a filter's condition; None if only the server can tell."""
    if not has_operators(condition):
        condition = {"$eq": condition}
    if len(condition) > 1:
        return all(_holds({name: condition[name]}, value) for name in condition) or None
    [(name, operand)] = condition.items()
    if name == "$not":
        holds = _holds(operand, value)
        return None if holds is None else not holds
    if name == "$eq" and isinstance(value, str | int):
        return (type(value) is type(operand) and value == operand) or None
    is_comparable = not any(isinstance(each, bool) for each in (value, operand)) and any(
        isinstance(value, kind) and isinstance(operand, kind) for kind in _ORDERED_TYPES
    )
    if name in COMPARISONS and is_comparable and (value <= operand or value > operand):  # no NaN
        return bool(COMPARISONS[name](value, operand))
    return None
