"""Refuses a handler that skips a write for the IDs which it has put into a set in memory.

    if event_id in seen:
        return
    seen.add(event_id)
    db.accounts.update_one(...)

A rollback leaves the ID in the set, so the rerun stores nothing and the call still succeeds. No run
can reveal that mistake, because a correct handler whose rival has filled a cache sends the same
commands. This module therefore reads the source. It refuses only if all of these hold:

1. The handler tests for an item, and adds it where it was missing (`_guards_in`).
2. Finding the item skips a write to MongoDB (`_skips_write`).
3. The item is still in the collection when the rerun begins (`_survives_rollback`).

Each of them is a guess from names, so in any doubt the handler is accepted. A missed case is left
to the manual's rule, whereas a wrong refusal would stop a correct program.
"""

import ast
import inspect
import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import lru_cache
from itertools import takewhile
from opcode import opmap
from types import CodeType
from typing import Any

from saferetry._handlers.idempotency.source import (
    FileSurvey,
    Function,
    calls_in,
    definition_of,
    last_name,
    survey_of,
    writes_in,
)
from saferetry.errors import ConfigurationError

type _Block = list[ast.stmt]

# The names of calls that are taken not to write. Any other call may.
_HARMLESS_CALLS = re.compile(
    r"""
    print | debug | info | warning | error | exception | inc        # logs and metrics
    | time | now | str | int | len | isinstance
    | get | get_json | json | jsonify | loads | decode | model_validate\w*
    | value | key | offset                                          # parts of a Kafka message
    | add | append | clear | pop\w*                                 # collections
    | find | find_one
    | [A-Z]\w*                                                      # constructors
    """,
    re.VERBOSE,
)
# The names with which ODMs and repositories write, but also files and other stores.
_SAVING_CALLS = re.compile(r"(save|insert|upsert|persist)(_\w+)?")
# The methods of an object that is a copy of stored data, or that resets itself.
_RENEWING_METHODS = re.compile(r"(save|reset|reload|refresh)\w*")

_EXITS = (ast.Return, ast.Continue, ast.Break)  # after a `raise`, no write is committed


@dataclass(frozen=True, slots=True)
class _Guard:
    """An `if` that tests whether an item is in a collection, and adds it if it is missing.

    Attributes:
        line: the number of its line in the file.
        item: the source text of the item.
        collection: the source text of the collection.
        addition: the arguments with which `best_effort_on_commit` would add the item.
        on_hit: the statements that run only if the item is found.
        skipped: those that run only if it is missing, and then together with the addition.
        is_in_loop: whether one call of the handler may test several items.
    """

    line: int
    item: str
    collection: str
    addition: str
    on_hit: _Block
    skipped: _Block
    is_in_loop: bool


def check_no_seen_set(function: Callable[..., Any], origin: str) -> None:
    """Raise `ConfigurationError` if the function's source shows a set of seen IDs."""
    try:
        function = inspect.unwrap(function)
        guard = _find_mistake(function)
    except Exception:  # noqa: BLE001 - such as a file that was edited since its import
        return
    if guard is None:
        return
    if guard.is_in_loop:
        use_key = "move the loop's body into an @app.once function whose key= is that ID"
    else:
        use_key = "make that ID the handler's key="
    raise ConfigurationError(
        f"{origin} skips a write if {guard.item} is in {guard.collection} "
        f"({function.__code__.co_filename}, line {guard.line}). A rollback would leave it there, "
        f"so the rerun would lose that write. If {guard.item} is the ID of a request or an event, "
        f"delete {guard.collection} and {use_key}. Otherwise replace the addition with "
        f"saferetry.best_effort_on_commit({guard.addition}), and make the write safe to repeat, "
        "as an upsert with $setOnInsert is"
    )


def _find_mistake(function: Callable[..., Any]) -> _Guard | None:
    code = function.__code__
    if opmap["CONTAINS_OP"] not in code.co_code[::2]:  # without `in`, the source need not be read
        return None
    for definition, guard in _guards_of(code, code.co_filename):
        if _skips_write(guard, definition, code) and _survives_rollback(guard, definition, code):
            return guard
    return None


# 1. The pattern


@lru_cache(maxsize=256)  # a local handler is decorated again for each request
def _guards_of(code: CodeType, _filename: str) -> list[tuple[Function, _Guard]]:
    """Return a function's guards on shared variables. Code in two files can compare equal."""
    definition = definition_of(code)
    if definition is None:
        return []
    own_variables = code.co_varnames + code.co_cellvars
    return [
        (definition, guard)
        for guard in _guards_in(definition.body, is_in_loop=False)
        if guard.collection not in own_variables
    ]


def _guards_in(block: _Block, *, is_in_loop: bool) -> Iterator[_Guard]:
    """Yield the guards in a block, and in its branches and loops."""
    block = _flattened(block)
    for index, statement in enumerate(block):
        if isinstance(statement, ast.For | ast.AsyncFor):
            yield from _guards_in(statement.body, is_in_loop=True)
        elif isinstance(statement, ast.If):
            if guard := _as_guard(statement, block[index + 1 :], is_in_loop=is_in_loop):
                yield guard
            yield from _guards_in(statement.body, is_in_loop=is_in_loop)
            yield from _guards_in(statement.orelse, is_in_loop=is_in_loop)


def _flattened(block: _Block) -> _Block:
    """Replace each `with`, `try` and test for an optional ID by the statements in its body."""
    statements = []
    for statement in block:
        match statement:
            case ast.With(body=body) | ast.AsyncWith(body=body) | ast.Try(body=body):
                statements += _flattened(body)
            case ast.If(ast.Name(name), body, []) if _handles_optional_id(name, body):
                statements += _flattened(body)
            case _:
                statements.append(statement)
    return statements


def _handles_optional_id(name: str, body: _Block) -> bool:
    """Return whether the body of `if event_id:` tests or adds that ID, and then goes on."""
    match body[0]:
        case ast.If(ast.Compare(ast.Name(used))) | ast.Expr(ast.Call(args=[ast.Name(used)])):
            return used == name and not isinstance(body[-1], ast.Return | ast.Continue | ast.Raise)
        case _:
            return False


def _as_guard(statement: ast.If, following: _Block, *, is_in_loop: bool) -> _Guard | None:
    """Return the guard that an `if` is, given the statements after it in its block."""
    test = _membership_test(statement.test)
    if test is None:
        return None
    item, collection = ast.unparse(test.left), ast.unparse(test.comparators[0])
    on_hit, on_miss = statement.body, statement.orelse
    if isinstance(test.ops[0], ast.NotIn):
        on_hit, on_miss = on_miss, on_hit
    if on_hit and isinstance(on_hit[-1], ast.Return | ast.Continue):
        on_miss = on_miss + following
    elif on_miss and isinstance(on_miss[-1], _EXITS):
        on_hit = on_hit + following
    on_miss = _flattened(on_miss)
    for index, candidate in enumerate(on_miss):
        if addition := _as_addition(candidate, item, collection):
            skipped = _companions_of(on_miss, index)
            return _Guard(statement.lineno, item, collection, addition, on_hit, skipped, is_in_loop)
    return None


def _companions_of(block: _Block, index: int) -> _Block:
    """Return the other statements of a block that are run only together with the one at an index.

    An exit between a write and the addition makes them alternatives. A cache of valid IDs, for
    example, may store a rejection and return before it adds the ID.
    """
    companions = list(takewhile(lambda each: not _may_exit(each), reversed(block[:index])))
    for statement in block[index + 1 :]:
        companions.append(statement)
        if isinstance(statement, _EXITS):
            break
    return companions


def _may_exit(statement: ast.stmt) -> bool:
    return any(isinstance(node, _EXITS) for node in ast.walk(statement))


def _membership_test(condition: ast.expr) -> ast.Compare | None:
    """Return the test in `x in seen` or `x not in self.seen`, also after `x and`."""
    *preconditions, test = (
        condition.values
        if isinstance(condition, ast.BoolOp) and isinstance(condition.op, ast.And)
        else [condition]
    )
    match test:
        case ast.Compare(ast.Constant()):
            return None  # a flag, and no ID
        case ast.Compare(
            item, [ast.In() | ast.NotIn()], [ast.Name() | ast.Attribute(ast.Name("self"))]
        ):
            # Any other precondition may have asked the database.
            presence = (ast.unparse(item), f"{ast.unparse(item)} is not None")
            return test if all(ast.unparse(each) in presence for each in preconditions) else None
        case _:
            return None


def _as_addition(statement: ast.stmt, item: str, collection: str) -> str | None:
    """If a statement adds the item, return the arguments for `best_effort_on_commit` to do so."""
    match statement:
        case ast.Expr(ast.Call(ast.Attribute(target, "add" | "append" as method), [added])):
            arguments = f"{collection}.{method}, {item}"
        case ast.Assign([ast.Subscript(target, added)], value):
            arguments = f"{collection}.__setitem__, {item}, {ast.unparse(value)}"
        case _:
            return None
    return arguments if (ast.unparse(target), ast.unparse(added)) == (collection, item) else None


# 2. The write


def _skips_write(guard: _Guard, definition: Function, code: CodeType) -> bool:
    """Return whether a hit does no work, and a miss writes to the handler's transaction."""
    if not all(map(_is_harmless, calls_in(guard.on_hit))) or _fails_on_miss(guard, definition):
        return False
    skipped = set(calls_in(guard.skipped))
    writes = set(writes_in(definition))
    others = set(calls_in(definition.body)) - skipped
    if skipped_writes := writes & skipped:
        # The skipped write counts only if it uses the same variable as the handler's other writes.
        # One that uses a different variable may go to another cluster, outside the transaction.
        usual_roots = {
            _root_of(each)
            for each in others
            if each in writes
            or _SAVING_CALLS.fullmatch(last_name(each.func))
            or last_name(each.func) in survey_of(code.co_filename).writers
        }
        return not usual_roots or any(_root_of(each) in usual_roots for each in skipped_writes)
    # Another function's write is less certain, and so counts only as all of the handler's work.
    if not all(map(_is_harmless, others)):
        return False
    names = {last_name(each.func) for each in skipped if not _is_harmless(each)}
    return bool(names and names & survey_of(code.co_filename).writers)


def _fails_on_miss(guard: _Guard, definition: Function) -> bool:
    """Return whether a miss always raises, and so commits nothing, as in a test that fails once."""
    caught = {
        node
        for block in ast.walk(definition)
        for statement in _statements_caught_by(block)
        for node in ast.walk(statement)
    }
    reached = takewhile(lambda each: not _may_exit(each), guard.skipped)
    return any(isinstance(each, ast.Raise) and each not in caught for each in reached)


def _statements_caught_by(node: ast.AST) -> _Block:
    """Return the body of a `try` with an `except`, or of a `with suppress(...)`."""
    match node:
        case ast.Try(body, [_, *_]) | ast.TryStar(body, [_, *_]):
            return body
        case ast.With(items, body) if any("suppress(" in ast.unparse(each) for each in items):
            return body
        case _:
            return []


def _is_harmless(call: ast.Call) -> bool:
    return _HARMLESS_CALLS.fullmatch(last_name(call.func)) is not None


def _root_of(call: ast.Call) -> str:
    """Return "db" for `db.orders.insert_one(...)`, and also for `self.db["orders"]...`."""
    return re.split(r"\W", ast.unparse(call.func).removeprefix("self."), maxsplit=1)[0]


# 3. The collection


def _survives_rollback(guard: _Guard, definition: Function, code: CodeType) -> bool:
    """Return whether the collection is in memory, and nothing renews it or takes the item out."""
    name = guard.collection
    if _is_read_as_cache(name, definition):
        return False
    if any(isinstance(node, ast.Try) and node.finalbody for node in ast.walk(definition)):
        return False  # that is where the ID of running work is released, perhaps by a helper
    if name.startswith("self.") and _may_renew_self(definition, before_line=guard.line):
        return False
    if name in FileSurvey(definition).doubtful:  # this often spares parsing the whole file
        return False
    # An imported collection is not among these, because its own module may clear it.
    survey = survey_of(code.co_filename)
    return name in survey.collections and name not in survey.doubtful


def _is_read_as_cache(collection: str, definition: Function) -> bool:
    """Return whether the handler uses the collection's values, with which a hit may do the work."""
    for node in ast.walk(definition):
        match node:
            case ast.Subscript(owner, ctx=ast.Load()) | ast.Attribute(owner, "get"):
                if ast.unparse(owner) == collection:
                    return True
    return False


def _may_renew_self(definition: Function, *, before_line: int) -> bool:
    """Return whether a call may replace the attributes of `self`, as `refresh_from_db` does."""
    for call in calls_in(definition.body):
        owner = ast.unparse(call.func).rpartition(".")[0]
        is_method = owner in ("self", "super()")
        if is_method and _RENEWING_METHODS.fullmatch(last_name(call.func)):
            return True
        gets_self = is_method or "self" in map(ast.unparse, call.args)
        if gets_self and call.lineno < before_line:
            return True
    return False
