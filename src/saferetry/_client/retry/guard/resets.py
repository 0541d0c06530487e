"""Tells whether a later `update_many` may have taken back what a failed write has added.

A loop that resets a counter and then adds to it repeats both writes. If the guard then refused the
addition, only the reset would remain, which is worse than what PyMongo does. The same holds for a
loop that retires the old rows and then inserts new ones.
"""

from array import array
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping
from uuid import UUID

from saferetry._client.driver.bulk import Namespace, WriteOperation
from saferetry._client.driver.types import Document
from saferetry._client.retry.guard.write_analysis import (
    PLAIN_TYPES,
    FieldPath,
    accumulates,
    changed_paths,
    is_multi,
    overlap,
)

_VALUE_TYPES = (*PLAIN_TYPES, UUID, bytes)

# A collection and a top-level field. None stands for any field that an inserted document lacks.
type Field = tuple[Namespace, str | None]


def fields_reset_by(write: WriteOperation) -> Iterator[Field]:
    """Yield fields of which `Additions.fields` has one, if the write may reset those additions."""
    if write.kind != "update" or not is_multi(write):
        return
    for path in filter(None, changed_paths(write.statement, adding=False)):
        yield write.namespace, path[0]
    if any(_accepts_absence(condition) for _, condition in _required(write.statement["q"])):
        yield write.namespace, None


class Additions:
    """The inserts and the accumulating updates of a failed write. It keeps no document."""

    def __init__(self, writes: Iterable[WriteOperation]) -> None:
        self._inserts = defaultdict[Namespace, _Inserts](_Inserts)
        self._updates = defaultdict[Namespace, _Updates](_Updates)
        for write in writes:
            if write.kind == "insert":
                self._inserts[write.namespace].add(write.statement)
            elif accumulates(write):
                self._updates[write.namespace].add(write.statement)
        for group in (*self._inserts.values(), *self._updates.values()):
            group.sort_values()

    def fields(self) -> Iterator[Field]:
        """Yield the fields to which they have added."""
        for namespace, group in (*self._inserts.items(), *self._updates.items()):
            yield from ((namespace, path[0]) for path in group.paths if path)
        yield from ((namespace, None) for namespace in self._inserts)

    def may_be_reset_by(self, write: WriteOperation) -> bool:
        """Return whether an `update_many` changes one of their fields, unless in other documents.

        Args:
            write: a statement that the server has accepted.
        """
        if write.kind != "update" or not is_multi(write):
            return False
        groups = (self._inserts.get(write.namespace), self._updates.get(write.namespace))
        return any(group is not None and group.may_be_reset_by(write.statement) for group in groups)


class _Group:
    """What a write's statements of one kind have added to one collection."""

    def __init__(self) -> None:
        self.paths: set[FieldPath] = set()
        self._statements = 0
        self._named = Counter[str]()  # how many statements name each field
        # An array takes a tenth of a set's memory, and a failed load may have millions of values.
        self._hashes: defaultdict[str, array[int]] = defaultdict(lambda: array("q"))
        self._open: set[str] = set()  # the fields with a range, or a value that is not plain

    def _note_values(self, values: Document) -> None:
        self._statements += 1
        for name, value in values.items():
            self._named[name] += 1
            if (token := _token_of(value)) is None:
                self._open.add(name)
            else:
                self._hashes[name].append(token)

    def sort_values(self) -> None:
        """Prepare for binary searches, because thousands of updates may follow a failed load."""
        for name, hashes in self._hashes.items():
            self._hashes[name] = array("q", sorted(hashes))

    def _has_value(self, name: str, token: int) -> bool:
        hashes = self._hashes.get(name, ())
        index = bisect_left(hashes, token)
        return index < len(hashes) and hashes[index] == token

    def may_be_reset_by(self, update: Document) -> bool:
        conditions = dict(_required(update["q"]))
        if not all(self._may_have(name, value) for name, value in conditions.items()):
            return False
        paths = changed_paths(update, adding=False)  # another addition takes nothing back
        return any(self._is_affected(path, conditions) for path in paths)

    def _is_affected(self, path: FieldPath, conditions: Document) -> bool:  # noqa: ARG002
        return any(overlap(path, added) for added in self.paths)

    def _may_have(self, name: str, condition: object) -> bool:
        """Return False if a condition demands a plain value that none of the documents has."""
        wanted = _token_of(condition)
        if wanted is None or self._has_value(name, wanted):
            return True
        if name == "_id":  # an ODM saves one document that way, which is no reset of the others
            return False
        is_always_named = self._named[name] == self._statements
        return name in self._open or not (is_always_named or self._rules_out(name, condition))

    def _rules_out(self, name: str, value: object) -> bool:  # noqa: ARG002
        """Return whether a document lacks this value if its statement does not name the field."""
        return False


class _Updates(_Group):
    def add(self, update: Document) -> None:
        self.paths.update(changed_paths(update, adding=True))
        self._note_values(dict(_required(update["q"])))


class _Inserts(_Group):
    def add(self, document: Document) -> None:
        self.paths.update((name,) for name in document)
        self._note_values(document)

    def _is_affected(self, path: FieldPath, conditions: Document) -> bool:
        """A row can also be retired by a field that it lacks so far, such as `deleted_at`."""
        name = ".".join(path)
        is_first_value = name in conditions and _accepts_absence(conditions[name])
        return is_first_value or super()._is_affected(path, conditions)

    def _rules_out(self, name: str, value: object) -> bool:
        return value is not None and "." not in name


def _required(query: Document) -> Iterator[tuple[str, object]]:
    """Yield the conditions that every match of a filter meets, with `$eq` as its operand."""
    for name, condition in query.items():
        if name == "$and" and isinstance(condition, list | tuple):
            for clause in condition:
                yield from _required(clause) if isinstance(clause, Mapping) else ()
        elif not str(name).startswith("$"):
            is_operator = isinstance(condition, Mapping)
            yield name, condition.get("$eq", condition) if is_operator else condition


def _accepts_absence(condition: object) -> bool:
    if not isinstance(condition, Mapping):
        return condition is None
    return condition.get("$exists") is False or condition.get("$ne") is not None


def _token_of(value: object) -> int | None:
    """Return a plain value's hash, which keeps no data. A collision only ends a refusal."""
    is_plain = isinstance(value, _VALUE_TYPES) and type(value).__hash__ is not None
    return hash(value) if is_plain else None
