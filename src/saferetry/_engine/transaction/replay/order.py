"""Where a query's result has an order that the server does not define, and a replay must ignore.

An order is ignored only if the data cannot determine it, or if the rest of the result does. What
is not understood here is compared exactly, which at worst makes the handler run again.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple

from saferetry._client.driver.types import Document

type Path = tuple[str | None, ...]  # field names; None stands for each element of an array

_SET_OPERATORS = ("$addToSet", "$setDifference", "$setIntersection", "$setUnion")


class Order(NamedTuple):
    """What is undefined about the order in a result.

    Attributes:
        is_arbitrary: whether the documents may come in another order. If they are sorted, that
            concerns only ties: they contain their sort keys, so equal documents sort equally.
        sort_keys: the fields by which they are sorted.
        sets: the arrays in each document whose elements may come in any order.
    """

    is_arbitrary: bool = False
    sort_keys: frozenset[Path] = frozenset()
    sets: frozenset[Path] = frozenset()


DEFINED = Order()


def order_of(command: Document, *, is_sharded: bool) -> Order:
    """Return what is undefined in the result of a command that the server has accepted."""
    scan = Order(is_arbitrary=is_sharded)  # shards answer in any order
    if "aggregate" in command:
        return _after_pipeline(command["pipeline"], scan, scan)
    if not is_sharded or "find" not in command or command.get("sort"):
        return DEFINED
    return DEFINED if "$near" in repr(command.get("filter")) else scan


def _after_pipeline(pipeline: Iterable[Document], order: Order, scan: Order) -> Order:
    for stage in pipeline:
        for name, spec in stage.items():
            order = _after_stage(name, spec, order, scan)
    return order


def _after_stage(name: str, spec: Any, order: Order, scan: Order) -> Order:
    after = DEFINED
    match name:
        case "$match" | "$limit" | "$skip":
            after = order
        case "$sort" if not any(isinstance(way, Mapping) for way in spec.values()):
            after = order._replace(sort_keys=frozenset(map(_path, spec)))
        case "$sortByCount":
            after = Order(is_arbitrary=True, sort_keys=frozenset({("count",)}))
        case "$group":
            after = Order(is_arbitrary=True, sets=_accumulated_sets(spec, order))
        case "$bucket" | "$bucketAuto":
            after = Order(sets=_accumulated_sets(spec.get("output", {}), order))
        case "$addFields" | "$set":
            after = _overwritten(order, dict(_fields(spec)), _sets_in(spec, order))
        case "$unset":
            after = _overwritten(order, map(_path, [spec] if isinstance(spec, str) else spec))
        case "$project":
            after = _projected(spec, order)
        case "$replaceRoot" | "$replaceWith":
            root = spec["newRoot"] if name == "$replaceRoot" else spec
            after = _reshaped(order, lambda _: False, _sets_in(root, order))
        case "$unwind":
            after = _unwound({"path": spec} if isinstance(spec, str) else spec, order)
        case "$lookup" | "$graphLookup":
            field = _path(spec["as"])
            start = scan if name == "$lookup" else Order(is_arbitrary=True)
            joined = _after_pipeline(spec.get("pipeline", ()), start, scan)
            after = _overwritten(order, [field], _sets_of_array(field, joined))
        case "$facet":
            facets = {(field,): _after_pipeline(spec[field], order, scan) for field in spec}
            after = Order(
                sets=frozenset().union(*map(_sets_of_array, facets, facets.values(), strict=True))
            )
    return after


def _accumulated_sets(accumulators: Document, order: Order) -> frozenset[Path]:
    is_unsorted = order.is_arbitrary and not order.sort_keys
    sets: set[Path] = set()
    for field, accumulator in accumulators.items():
        for operator in ("$addToSet", "$push"):
            if isinstance(accumulator, Mapping) and operator in accumulator:
                elements = Order(
                    is_arbitrary=is_unsorted or operator == "$addToSet",
                    sets=_sets_in(accumulator[operator], order),
                )
                sets |= _sets_of_array((field,), elements)
    return frozenset(sets)


def _projected(spec: Document, order: Order) -> Order:
    fields = dict(_fields(spec))
    flags = {path: bool(flag) for path, flag in fields.items() if isinstance(flag, int | float)}
    if len(flags) == len(fields) and not any(flags.values()):
        return _overwritten(order, fields)
    included = [path for path, flag in flags.items() if flag]
    if not any(path[0] == "_id" for path in fields):
        included.append(("_id",))
    return _reshaped(
        order,
        lambda path: any(_starts_with(path, field) for field in included),
        _sets_in(spec, order),
    )


def _unwound(spec: Document, order: Order) -> Order:
    field = _path(spec["path"].removeprefix("$"))
    if "includeArrayIndex" in spec:
        return DEFINED
    after = _overwritten(order, [field], _below(field, _within((*field, None), order.sets)))
    return after._replace(is_arbitrary=after.is_arbitrary and field in order.sets)


def _overwritten(order: Order, fields: Iterable[Path], sets: Iterable[Path] = ()) -> Order:
    """Return the order after a stage that has replaced these fields, and has added these sets."""
    replaced = list(fields)

    def is_kept(path: Path) -> bool:
        return not any(_starts_with(path, each) or _starts_with(each, path) for each in replaced)

    return _reshaped(order, is_kept, sets)


def _reshaped(order: Order, is_kept: Callable[[Path], bool], sets: Iterable[Path]) -> Order:
    """Once a sort key is gone, only the order shows that it has changed."""
    return order._replace(
        is_arbitrary=order.is_arbitrary and all(map(is_kept, order.sort_keys)),
        sets=frozenset(filter(is_kept, order.sets)).union(sets),
    )


def _sets_in(expression: object, order: Order) -> frozenset[Path]:
    """Return the sets in the value of an expression. The empty path is the value itself."""
    if expression == "$$ROOT":
        return order.sets
    if isinstance(expression, str) and expression.startswith("$"):
        return _within(_path(expression[1:]), order.sets)
    if not isinstance(expression, Mapping):
        return frozenset()
    if _is_object(expression):
        parts = (_below(path, _sets_in(part, order)) for path, part in _fields(expression))
        return frozenset().union(*parts)
    if each := expression.get("$map") or expression.get("$filter"):
        return _sets_in(each["input"], order) & {()}
    return frozenset({()} if any(name in expression for name in _SET_OPERATORS) else ())


def _sets_of_array(field: Path, elements: Order) -> frozenset[Path]:
    sets = _below((*field, None), elements.sets)
    return sets | {field} if elements.is_arbitrary else sets


def _fields(spec: Document, prefix: Path = ()) -> Iterator[tuple[Path, Any]]:
    """Yield the fields of a projection, whether they are nested or dotted."""
    for name, value in spec.items():
        if _is_object(value):
            yield from _fields(value, prefix + _path(name))
        else:
            yield prefix + _path(name), value


def _is_object(value: object) -> bool:
    return isinstance(value, Mapping) and not next(iter(value), "$").startswith("$")


def _path(field: str) -> Path:
    return tuple(field.split("."))


def _starts_with(path: Path, prefix: Path) -> bool:
    return path[: len(prefix)] == prefix


def _below(field: Path, paths: Iterable[Path]) -> frozenset[Path]:
    return frozenset(field + path for path in paths)


def _within(field: Path, paths: Iterable[Path]) -> frozenset[Path]:
    return frozenset(path[len(field) :] for path in paths if _starts_with(path, field))
