"""Reads a handler's source file for `seen_sets`, without running any of the application's code.

Variables are known only by their text, such as "seen" or "self.seen". Two variables with the same
text in one file are taken for one, so a doubt about either applies to both.
"""

import ast
import inspect
import linecache
import re
import warnings
from collections.abc import Iterable
from functools import lru_cache
from types import CodeType

type Function = ast.FunctionDef | ast.AsyncFunctionDef

_WRITE_METHODS = re.compile(r"(insert|update|replace|delete)_(one|many)|find_one_and_\w+")
_BULK_OPERATIONS = re.compile(r"(Insert|Update|Replace|Delete)(One|Many)")

_CONSTRUCTORS = ("__init__", "__post_init__")
_COLLECTION_LITERALS = (ast.Set, ast.Dict, ast.List, ast.SetComp, ast.DictComp, ast.ListComp)
_COLLECTION_CLASSES = ("set", "dict", "list", "deque", "OrderedDict", "LRUCache", "TTLCache")
_REMOVING_METHODS = re.compile(
    r"clear|discard|remove|pop\w*|__delitem__|(difference|intersection)_update"
)


def definition_of(code: CodeType) -> Function | None:
    """Return a function's syntax tree, or None if it has no source. Only its own lines are parsed.

    `inspect.getsource` would look at every module in `sys.modules`, and so load the lazy ones.
    """
    linecache.checkcache(code.co_filename)
    lines = linecache.getlines(code.co_filename)[code.co_firstlineno - 1 :]
    if not lines:
        return None
    text = "".join(inspect.getblock(lines))
    is_indented = text[0].isspace()
    tree = _parse(f"if True:\n{text}" if is_indented else f"\n{text}")
    ast.increment_lineno(tree, code.co_firstlineno - 2)
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            return node if node.name == code.co_name else None
    return None


def _parse(text: str) -> ast.Module:
    with warnings.catch_warnings(action="ignore"):  # the compiler has reported them already
        return ast.parse(text)


def calls_in(nodes: Iterable[ast.AST]) -> list[ast.Call]:
    """Return the calls in these nodes, at any depth."""
    return [each for node in nodes for each in ast.walk(node) if isinstance(each, ast.Call)]


def last_name(node: ast.expr) -> str:
    """Return "insert_one" for `db.orders.insert_one`, and "" for what does not end in a name."""
    match node:
        case ast.Name(name) | ast.Attribute(attr=name):
            return name
        case ast.Subscript(generic):
            return last_name(generic)
        case _:
            return ""


def writes_in(function: Function) -> list[ast.Call]:
    """Return a function's calls of PyMongo's write methods, unless it leaves the transaction."""
    calls = calls_in(function.body)
    if any(last_name(each.func) == "outside_transaction" for each in calls):
        return []
    # Other stores have a `bulk_write` too, but only PyMongo's takes these operations.
    builds_operations = any(_BULK_OPERATIONS.fullmatch(last_name(each.func)) for each in calls)
    return [
        each
        for each in calls
        if _WRITE_METHODS.fullmatch(last_name(each.func))
        or (builds_operations and last_name(each.func) == "bulk_write")
    ]


class FileSurvey(ast.NodeVisitor):
    """What a syntax tree does with its variables, and which of its functions write to MongoDB.

    Attributes:
        collections: the variables that are created as an ordinary collection in memory.
        doubtful: those that may be something else, or may lose an item before a rerun: the file
            imports them, has a parameter of that name, assigns them again, removes from them,
            passes them to a function, or refers to them from another variable or collection.
        writers: the names of the functions that call one of PyMongo's write methods.
    """

    def __init__(self, tree: ast.AST) -> None:
        self.collections: set[str] = set()
        self.doubtful: set[str] = set()
        self.writers: set[str] = set()
        self._scope: Function | ast.ClassDef | None = None
        self._measured: frozenset[str] = frozenset()  # by the conditions around the visited node
        self.visit(tree)

    def visit_ClassDef(self, node: ast.ClassDef) -> None:
        self._visit_scope(node)

    def visit_FunctionDef(self, node: Function) -> None:
        if writes_in(node):
            self.writers.add(node.name)
        self._visit_scope(node)

    def visit_AsyncFunctionDef(self, node: ast.AsyncFunctionDef) -> None:
        self.visit_FunctionDef(node)

    def _visit_scope(self, node: Function | ast.ClassDef) -> None:
        outer, self._scope = self._scope, node
        self.generic_visit(node)
        self._scope = outer

    def visit_Assign(self, node: ast.Assign) -> None:
        for target in node.targets:
            self._visit_assignment(target, node.value)
        self.visit(node.value)

    def visit_AnnAssign(self, node: ast.AnnAssign) -> None:
        if node.value is not None:
            self._visit_assignment(node.target, node.value)
            self.visit(node.value)

    def _visit_assignment(self, target: ast.expr, value: ast.expr) -> None:
        self._doubt(value)  # it can be cleared under its new name
        created = self._variable_created_by(target)
        if created is not None and _is_new_collection(value):
            self.collections.add(created)
        else:
            self.visit(target)

    def _variable_created_by(self, target: ast.expr) -> str | None:
        """Return the variable to which an assignment in this scope gives its first value."""
        match target, self._scope:
            case ast.Name(name), ast.ClassDef(bases=bases):
                return None if bases else f"self.{name}"  # a model's base class may load its fields
            case ast.Name(name), _:
                return name
            case ast.Attribute(ast.Name("self"), name), ast.FunctionDef(method):
                return f"self.{name}" if method in _CONSTRUCTORS else None
            case _:
                return None

    def visit_Global(self, node: ast.Global | ast.Nonlocal) -> None:
        self.doubtful.update(node.names)

    def visit_Nonlocal(self, node: ast.Nonlocal) -> None:
        self.visit_Global(node)

    def visit_alias(self, node: ast.alias) -> None:
        self.doubtful.add(node.asname or node.name)

    def visit_arg(self, node: ast.arg) -> None:
        self.doubtful.add(node.arg)

    def visit_Name(self, node: ast.Name) -> None:
        if not isinstance(node.ctx, ast.Load):
            self._doubt(node)

    def visit_Attribute(self, node: ast.Attribute) -> None:
        if not isinstance(node.ctx, ast.Load):
            self._doubt(node)
        elif _REMOVING_METHODS.fullmatch(node.attr):
            self._on_removal(node.value)
        self.generic_visit(node)

    def visit_Subscript(self, node: ast.Subscript) -> None:
        if isinstance(node.ctx, ast.Del) or isinstance(node.slice, ast.Slice):
            self._on_removal(node.value)
        self.generic_visit(node)

    def visit_List(self, node: ast.List | ast.Tuple | ast.Dict) -> None:
        for member in node.values if isinstance(node, ast.Dict) else node.elts:
            self._doubt(member)
        self.generic_visit(node)

    def visit_Tuple(self, node: ast.Tuple) -> None:
        self.visit_List(node)

    def visit_Dict(self, node: ast.Dict) -> None:
        self.visit_List(node)

    def visit_Call(self, node: ast.Call) -> None:
        if last_name(node.func) != "len":
            for argument in (*node.args, *(each.value for each in node.keywords)):
                self._on_removal(argument)  # the function may do that
        self.generic_visit(node)

    def visit_If(self, node: ast.If | ast.While) -> None:
        outer = self._measured
        self._measured |= _limited_by(node.test)
        self.generic_visit(node)
        self._measured = outer

    def visit_While(self, node: ast.While) -> None:
        self.visit_If(node)

    def _on_removal(self, collection: ast.expr) -> None:
        """Doubt a collection, unless this only limits its size, as under `if len(seen) > 1000`."""
        if _variable(collection) not in self._measured:
            self._doubt(collection)

    def _doubt(self, node: ast.expr) -> None:
        self.doubtful.add(_variable(node))


def survey_of(filename: str) -> FileSurvey:
    """Return the survey of a file, which is made once for all its handlers."""
    return _survey(tuple(linecache.getlines(filename)))


@lru_cache(maxsize=4)
def _survey(lines: tuple[str, ...]) -> FileSurvey:
    return FileSurvey(_parse("".join(lines)))


def _variable(node: ast.expr) -> str:
    """Return a variable's text. Any object with an attribute may be some method's `self`."""
    match node:
        case ast.Name(name):
            return name
        case ast.Attribute(attr=name):
            return f"self.{name}"
        case _:
            return ""


def _limited_by(condition: ast.expr) -> set[str]:
    """Return the variables whose length a condition compares with a limit, which 0 is not."""
    variables = set()
    for node in ast.walk(condition):
        match node:
            case ast.Compare(ast.Call(ast.Name("len"), [collection]), comparators=[limit]):
                if ast.unparse(limit) != "0":
                    variables.add(_variable(collection))
    return variables


def _is_new_collection(value: ast.expr) -> bool:
    """Tell a collection in memory from another object, which may keep its items in MongoDB."""
    match value:
        case ast.Call(ast.Name("field"), keywords=[ast.keyword("default_factory", factory)]):
            return last_name(factory) in _COLLECTION_CLASSES
        case ast.Call(factory):
            return last_name(factory) in _COLLECTION_CLASSES
        case _:
            return isinstance(value, _COLLECTION_LITERALS)
