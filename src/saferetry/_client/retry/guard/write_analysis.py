"""Tells from its statements whether a write accumulates: whether a second run adds to the first.

A statement is an inserted document, or an entry of the `updates` or `deletes` array of a write
command, with the filter in "q" and the update in "u". Whether a filter still matches depends on
data that only the server has, so any sign that an update guards itself is believed.
"""

import datetime as dt
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, NamedTuple

from bson import ObjectId

from saferetry._base import clock
from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.driver.types import Document
from saferetry._client.retry.resend.statement_effects import COMPARISONS

type FieldPath = tuple[str, ...]  # the parts of a field's name, without array positions

# Any other operator, including one that a later server adds, counts as accumulating.
_IDEMPOTENT_OPERATORS = frozenset(
    {"$set", "$unset", "$min", "$max", "$addToSet", "$pull", "$pullAll", "$currentDate", "$rename"}
)
_ASSIGNING_OPERATORS = frozenset(
    {"$set", "$setOnInsert", "$unset", "$min", "$max", "$currentDate", "$pull", "$pullAll"}
)
_ASSIGNING_STAGES = frozenset({"$set", "$addFields", "$unset"})
_ARITHMETIC = frozenset(
    {"$add", "$subtract", "$multiply", "$divide", "$sum", "$dateAdd", "$dateSubtract"}
)
_ACCUMULATING_EXPRESSIONS = _ARITHMETIC | {"$concat", "$concatArrays"}
_STORING_OPERATORS = ("$set", "$min", "$max", "$addToSet")  # each can leave its operand
PLAIN_TYPES = (str, int, float, type(None), ObjectId)  # each matches only itself
_UNKNOWN = object()  # in place of the value that a change leaves
_MALFORMED = (AttributeError, LookupError, RecursionError, TypeError)

# What an application's class raises for a value that it cannot be compared with. `Exception` would
# also swallow the error of a signal handler, such as Celery's soft time limit.
COMPARISON_ERRORS = (*_MALFORMED, ArithmeticError, AssertionError, RuntimeError, ValueError)


class _Change(NamedTuple):
    """What an update does to one field.

    Attributes:
        name: the field, with any positional operators.
        value: what the field holds afterwards.
        is_relative: whether that is derived from what was stored before.
        adds: whether a second run would change the field again.
    """

    name: str
    value: object = _UNKNOWN
    is_relative: bool = False
    adds: bool = False


def is_multi(write: WriteOperation) -> bool:
    """Return whether an update or delete may affect several documents."""
    if write.kind == "update":
        return bool(write.statement.get("multi"))
    return write.kind == "delete" and write.statement["limit"] != 1


def lasting(writes: Iterable[WriteOperation]) -> Iterator[WriteOperation]:
    """Yield the writes whose effect a second run would find: those that follow no `DeleteMany`."""
    cleared: set[Namespace] = set()
    for write in writes:
        if write.kind == "delete" and is_multi(write):
            cleared.add(write.namespace)
        elif write.namespace not in cleared:
            yield write


def accumulates(write: WriteOperation) -> bool:
    """Return whether it is an update such as `$inc` whose filter does not stop a second run."""
    if write.kind != "update":
        return False
    try:
        changes = list(_changes(write.statement["u"]))
        if not any(change.adds for change in changes):
            return False
        if _may_end_any(_conditions(write.statement["q"]), changes):
            return False
        guarded = tuple(_guarded_elements(write.statement))
        return any(change.adds and not change.name.startswith(guarded) for change in changes)
    except _MALFORMED:
        return False  # the server rejects it


def changed_paths(statement: Document, *, adding: bool) -> list[FieldPath]:
    """Return the fields to which an update adds, or else those that it changes in another way."""
    try:
        changes = _changes(statement["u"])
        return [_path(change.name) for change in changes if change.adds == adding]
    except _MALFORMED:
        return []  # a value that only a type encoder understands


def only_assigns(write: WriteOperation) -> bool:
    """Return whether a statement only deletes, or stores constants in fields that it names."""
    return write.kind == "delete" or stores_constants(write.statement)


def stores_constants(statement: Document) -> bool:
    """Return whether an update statement does nothing else, and only in fields that it names."""
    if statement.get("upsert"):
        return False
    update = statement["u"]
    if isinstance(update, list):
        return all(map(_is_constant_stage, update))
    return _ASSIGNING_OPERATORS.issuperset(update) and all(map(_are_named, update.values()))


def _are_named(fields: object) -> bool:
    """Return whether an operator's fields are free of positional operators."""
    return isinstance(fields, Mapping) and ".$" not in " ".join(map(str, fields))


def _is_constant_stage(stage: object) -> bool:
    return (
        isinstance(stage, Mapping)
        and _ASSIGNING_STAGES.issuperset(stage)
        and all(map(_is_constant, stage.values()))
    )


def _is_constant(expression: object) -> bool:
    """Return whether a pipeline's expression has neither a field nor an operator."""
    if isinstance(expression, str):
        return expression[:1] != "$" or expression in ("$$NOW", "$$REMOVE")
    if isinstance(expression, Mapping):
        return "$literal" in expression or all(
            map(_is_constant, chain(expression.keys(), expression.values()))
        )
    return not isinstance(expression, list | tuple) or all(map(_is_constant, expression))


def _may_end_any(
    conditions: Iterable[tuple[FieldPath, object]], changes: Sequence[_Change]
) -> bool:
    """Return whether one of the changes may make one of the conditions false."""
    return any(
        overlap(_path(change.name), tested)
        and _may_end_match(condition, change.value, is_relative=change.is_relative)
        for tested, condition in conditions
        for change in changes
    )


def _guarded_elements(statement: Document) -> Iterator[str]:
    """Yield the name of each `$[identifier]` whose elements cannot match its array filter again.

    Unlike the statement's filter, that stops only the changes to those elements. It needs proof,
    because an array filter is often meant only to select. There is none if the statement has a
    collation, or a second array filter that may take over the elements.
    """
    array_filters = statement.get("arrayFilters") or []
    if len(array_filters) != 1 or statement.get("collation"):
        return
    for tested, condition in array_filters[0].items():
        identifier, dot, field = tested.partition(".")
        for operator, fields in statement["u"].items():
            for name, operand in fields.items():
                is_tested = name.endswith(f".$[{identifier}]{dot}{field}")
                if is_tested and _ends_match(condition, operator, operand):
                    yield name.removesuffix(dot + field)


def _ends_match(condition: Any, operator: str, operand: object) -> bool:
    """Return whether a change to a field is certain to make a condition on it false."""
    if condition == {"$exists": False}:
        return operator in ("$set", "$inc", "$push", "$addToSet")
    if not isinstance(operand, PLAIN_TYPES):
        return False
    if condition == {"$ne": operand}:
        has_same_type = type(condition["$ne"]) is type(operand)  # to Python, True equals 1
        return has_same_type and operator in ("$set", "$push", "$addToSet")
    changes_value = operand != 0 if operator == "$inc" else operand != condition
    return isinstance(condition, PLAIN_TYPES) and operator in ("$set", "$inc") and changes_value


def _changes(update: Document | list[Document]) -> Iterator[_Change]:
    """Yield the change to each field of an update."""
    if isinstance(update, Mapping):
        for operator, fields in update.items():
            if operator.startswith("$") and operator != "$setOnInsert":
                for name, operand in fields.items():
                    yield from _changes_by(operator, name, operand)
        return
    for stage in update:
        for name, value in (stage.get("$set") or stage.get("$addFields") or {}).items():
            adds = _is_relative_expression(_path(name), value)
            yield _Change(name, _evaluated(value), is_relative=adds, adds=adds)
        removed = stage.get("$unset", ())
        yield from map(_Change, [removed] if isinstance(removed, str) else removed)


def _changes_by(operator: str, name: str, operand: Any) -> Iterator[_Change]:
    is_relative = _is_relative_operator(operator, operand)
    adds = is_relative and not (operator == "$push" and _has_no_elements(operand))
    yield _Change(name, _stored(operator, operand), is_relative=is_relative, adds=adds)
    if operator == "$rename":
        yield _Change(operand, is_relative=True)


def _has_no_elements(pushed: object) -> bool:
    """Return whether a `$push` only sorts or trims its array."""
    elements = pushed.get("$each") if isinstance(pushed, Mapping) else None
    return isinstance(elements, list | tuple) and not elements


def _stored(operator: str, operand: object) -> object:
    if operator == "$currentDate":
        return _now()
    return operand if operator in _STORING_OPERATORS else _UNKNOWN


def _evaluated(expression: object) -> object:
    """Return what a pipeline's expression stores, unless a field or a variable decides that."""
    if expression == "$$NOW":
        return _now()
    return expression if next(_references(expression), None) is None else _UNKNOWN


def _now() -> dt.datetime:
    return dt.datetime.fromtimestamp(clock.since_epoch(), dt.UTC)


def _is_relative_operator(operator: str, operand: Document) -> bool:
    return "xor" in operand if operator == "$bit" else operator not in _IDEMPOTENT_OPERATORS


def _is_relative_expression(path: FieldPath, expression: object) -> bool:
    """Return whether a pipeline's expression always computes a field from its former value."""
    return (
        isinstance(expression, Mapping)
        and not _ACCUMULATING_EXPRESSIONS.isdisjoint(expression)
        and path in _references(expression)
    )


def _references(expression: object) -> Iterator[FieldPath]:
    """Yield the fields that an aggregation expression reads."""
    if isinstance(expression, str) and expression.startswith("$"):
        yield _path(expression[1:])
    elif isinstance(expression, Mapping | list | tuple):
        for part in expression.values() if isinstance(expression, Mapping) else expression:
            yield from _references(part)


def _conditions(query: Document, prefix: FieldPath = ()) -> Iterator[tuple[FieldPath, object]]:
    """Yield each field that a filter tests, with the condition."""
    for name, condition in query.items():
        if name in ("$and", "$or", "$nor"):
            for clause in condition:
                for path, part in _conditions(clause, prefix):
                    yield path, {"$not": part} if name == "$nor" else part
        elif name == "$expr":
            yield from ((path, condition) for path in _references(condition))
        elif isinstance(condition, Mapping) and "$elemMatch" in condition:
            yield from _conditions(condition["$elemMatch"], prefix + _path(name))
        else:
            yield prefix + _path(name), condition


def _may_end_match(condition: Any, value: object, *, is_relative: bool) -> bool:
    """Return whether a change to a field is the kind that makes a condition on it false."""
    if is_relative:
        # A version or a marker stops the second run; a bound such as a sufficient balance does not.
        return not (_is_bound(condition) or condition == {"$exists": True})
    if not _is_bound(condition):
        return condition not in (value, {"$eq": value})
    try:
        return not all(
            COMPARISONS[name](in_utc(value), in_utc(bound)) for name, bound in condition.items()
        )
    except COMPARISON_ERRORS:  # a bound matches only values of its own type
        return True


def _is_bound(condition: object) -> bool:
    return isinstance(condition, Mapping) and condition.keys() <= COMPARISONS.keys()


def in_utc(value: object) -> Any:
    """Return a value in which a naive time is in UTC, as the driver takes it."""
    if isinstance(value, dt.datetime) and value.tzinfo is None:
        return value.replace(tzinfo=dt.UTC)
    return value


def _path(name: str) -> FieldPath:
    return tuple(part for part in name.split(".") if not (part.startswith("$") or part.isdigit()))


def overlap(first: FieldPath, second: FieldPath) -> bool:
    """Return whether two fields are the same, or one contains the other."""
    return bool(first and second) and first[: len(second)] == second[: len(first)]
