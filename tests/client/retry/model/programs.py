"""Draws short programs. Each uses few operators, fields and values, so that statements collide."""

from __future__ import annotations

import random
from dataclasses import dataclass

from saferetry._client.driver.bulk import Namespace, WriteOperation

NAMESPACE = Namespace("model", "c")
KEYS_PER_PROGRAM = 2

# `a` and `b` are numbers, `d` is a document, and `l` is a list. Only operators that ignore the
# order of elements use `tags`, because MongoDB promises none for `$addToSet`.
_NUMBERS = ("a", "b", "d.x", "d.y", "d.e.z", "l.0", "l.1", "l.3")
_FIELDS = (*_NUMBERS, "d", "d.e", "l", "tags")
_OPERATORS = (
    *("$set", "$unset", "$setOnInsert", "$currentDate", "$rename", "$inc", "$mul", "$min", "$max"),
    *("$bit", "$push", "$pop", "$pull", "$pullAll", "$addToSet", "positional"),
)
_EDITORS = ("ann", "bob")
_KINDS = ("update", "replace", "delete", "insert", "pipeline", "newer wins")


@dataclass(frozen=True, slots=True)
class Program:
    """Documents and the statements that are applied to them.

    Attributes:
        keys: What each of its documents has as `_id` or as `k`, which no other program uses.
    """

    keys: range
    documents: list[dict]
    writes: list[WriteOperation]


def draw_program(rng: random.Random, number: int, *, only_assigns: bool) -> Program:
    """Return a program with the keys that belong to this number.

    With `only_assigns` it has upserts by one key that set, unset or replace top-level fields.
    """
    author = _Author(rng, range(number * KEYS_PER_PROGRAM, (number + 1) * KEYS_PER_PROGRAM))
    if only_assigns:
        author.restrict_to_assignments()
    return author.program()


class _Author:
    """The habits of one program."""

    def __init__(self, rng: random.Random, keys: range) -> None:
        self._rng = rng
        self._keys = keys
        self._used_keys = keys[: rng.choice((1, 1, 1, 2))]
        self._filters = rng.choices(
            ([("_id",)], [("k",)], [("_id", "k")], [("_id",), ("k",), ("_id", "k")]), (5, 4, 1, 1)
        )[0]
        self._kinds = ["update"] * rng.choice((0, 2, 4)) + rng.sample(_KINDS, rng.randint(1, 3))
        self._operators = ["$set"] * rng.randrange(3) + rng.sample(_OPERATORS, rng.randint(1, 3))
        self._fields = rng.sample(_FIELDS, rng.randint(1, 4))
        self._upsert_share = rng.choice((0, 0.5, 1))
        self._condition_share = rng.choice((0, 0, 0.4))
        self._and_share = rng.choice((0, 0, 0, 0.5, 1))
        # Filters with different values in an array can select one document.
        self._names_editors = rng.random() < 0.25
        if self._names_editors and self._filters == [("k",)]:
            self._and_share = 1  # the manual lists flat filters without `_id` as a limit

    def restrict_to_assignments(self) -> None:
        self._filters = self._filters[:1]
        self._kinds = ["update", "update", "replace"]
        self._operators = ["$set", "$set", "$unset"]
        self._fields = [field.partition(".")[0] for field in self._fields]
        self._upsert_share = 1
        self._condition_share = 0
        self._names_editors = False

    def program(self) -> Program:
        documents = [self._document(key) for key in self._used_keys if self._rng.random() < 0.7]
        writes = [self._write() for _ in range(self._rng.randint(2, 6))]
        return Program(self._keys, documents, writes)

    def _write(self) -> WriteOperation:
        write = self._plain_write()
        if write.kind == "insert" or self._rng.random() >= self._and_share:
            return write
        return write._replace(statement=write.statement | {"q": self._nested(write.statement["q"])})

    def _nested(self, query: dict) -> dict:
        """Return the same filter with `$and`, as query builders write it."""
        clauses = [{name: condition} for name, condition in query.items()]
        self._rng.shuffle(clauses)
        nested = {"$and": clauses}
        return {"$and": [nested]} if self._rng.random() < 0.2 else nested

    def _plain_write(self) -> WriteOperation:
        rng = self._rng
        key = rng.choice(self._used_keys)
        kind = rng.choice(self._kinds)
        if kind == "insert":
            return WriteOperation("insert", NAMESPACE, self._document(key))
        query = dict.fromkeys(rng.choice(self._filters), key)
        if self._names_editors and ("_id" in query or self._filters == [("k",)]):
            query["editors"] = rng.choice(_EDITORS)
        if rng.random() < self._condition_share:
            query |= self._condition()
        if kind == "delete":
            return WriteOperation("delete", NAMESPACE, {"q": query, "limit": 1})
        statement = {"q": query, "upsert": rng.random() < self._upsert_share}
        if kind == "replace":
            identity = self._identity(key) if rng.random() < 0.2 else {"k": key}
            statement["u"] = identity | self._contents()
        elif kind == "pipeline":
            statement["u"] = self._pipeline()
        elif kind == "newer wins":
            statement |= self._newer_wins(query, key)
        else:
            statement |= self._update()
        return WriteOperation("update", NAMESPACE, statement)

    def _identity(self, key: int) -> dict:
        has_own_id = self._filters == [("k",)]
        return {"_id": f"{key}/{self._number()}" if has_own_id else key, "k": key}

    def _document(self, key: int) -> dict:
        return self._identity(key) | self._contents()

    def _contents(self) -> dict:
        names = {field.partition(".")[0] for field in self._fields} | {"a"}
        if self._names_editors:
            names.add("editors")
        return {name: self._value(name) for name in sorted(names) if self._rng.random() < 0.8}

    def _number(self) -> int:
        return self._rng.randrange(3)

    def _value(self, field: str) -> object:
        rng = self._rng
        if field == "editors":
            return rng.choice((*_EDITORS, list(_EDITORS), list(_EDITORS), list(_EDITORS)))
        if field in ("l", "tags"):
            return rng.sample(range(3), self._number())
        if field == "d":
            return {name: self._value(f"d.{name}") for name in "exy" if rng.random() < 0.5}
        return rng.choice(({}, {"z": self._number()})) if field == "d.e" else self._number()

    def _numeric_field(self) -> str:
        return self._rng.choice([each for each in self._fields if each in _NUMBERS] or ["a"])

    def _condition(self) -> dict:
        field, number = self._numeric_field(), self._number()
        other = self._rng.choice(self._fields)
        return self._rng.choice(
            (
                {field: number},
                {field: {self._rng.choice(("$lt", "$lte", "$gt", "$gte", "$ne")): number}},
                {field: {"$not": {"$gte": number}}},
                {field: {"$gt": 0, "$lte": number}},
                {other: {"$exists": bool(number)}},
                {other: None},
                {self._rng.choice(("l", "tags")): {"$ne": number}},
                {self._rng.choice(("$or", "$and", "$nor")): [{field: number}, {"a": {"$lt": 2}}]},
                {"$expr": {"$lt": ["$a", number]}},
            )
        )

    def _update(self) -> dict:
        update: dict[str, dict] = {}
        fields: list[str] = []
        for operator in self._rng.choices(self._operators, k=self._rng.randint(1, 3)):
            if operator == "positional":
                if self._rng.random() < 0.5:
                    return {"u": {"$inc": {"l.$[]": 1}}}
                update = {"$set": {"l.$[each]": self._number()}}
                return {"u": update, "arrayFilters": [{"each": self._number()}]}
            field, operand = self._change(operator)
            named = [
                f"{each}." for each in ([field, operand] if operator == "$rename" else [field])
            ]
            if not any(a.startswith(b) or b.startswith(a) for a in named for b in fields):
                fields += named
                update.setdefault(operator, {})[field] = operand
        return {"u": update}

    def _change(self, operator: str) -> tuple[str, object]:
        rng = self._rng
        field, number = rng.choice(self._fields), self._number()
        match operator:
            case "$set" | "$setOnInsert" | "$unset":
                return field, self._value(field)
            case "$currentDate":
                return "at", True
            case "$rename":
                return tuple(rng.sample(("a", "b", "d.x"), 2))
            case "$bit":
                return self._numeric_field(), {rng.choice(("and", "or", "xor")): number}
            case "$push":
                return "l", rng.choice((number, {"$each": [number], "$slice": -2}))
            case "$pop":
                return "l", rng.choice((1, -1))
            case "$pull":
                return rng.choice(("l", "tags")), rng.choice((number, {"$gte": number}))
            case "$pullAll":
                return rng.choice(("l", "tags")), [number]
            case "$addToSet":
                return "tags", number
        return self._numeric_field(), number

    def _pipeline(self) -> list[dict]:
        number = self._number()
        newer = {"$mergeObjects": ["$$ROOT", {"a": number, "b": self._number()}]}
        stages = (
            {"$set": {"a": number}},
            {"$set": {"b": "$a"}},
            {"$set": {"a": {"$add": [{"$ifNull": ["$a", 0]}, number]}}},
            {"$unset": self._rng.choice(("a", "b", "d"))},
            {"$replaceWith": {"$cond": [{"$lt": ["$a", number]}, newer, "$$ROOT"]}},
        )
        return self._rng.sample(stages, self._rng.randint(1, 2))

    def _newer_wins(self, query: dict, key: int) -> dict:
        version = self._rng.randrange(5)
        condition = self._rng.choice(
            (
                {"a": {self._rng.choice(("$lt", "$lte")): version}},
                {"a": {"$not": {"$gte": version}}},
                {"$or": [{"a": {"$lt": version}}, {"a": {"$exists": False}}]},
            )
        )
        fields = self._contents() | {"a": version}
        update = self._rng.choice(({"$set": fields}, {"k": key} | fields))
        return {"q": query | condition, "u": update, "upsert": self._rng.random() < 0.1}
