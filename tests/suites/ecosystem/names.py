"""The names that could mean something to saferetry, as found in its source, and everyday ones."""

import ast
import keyword
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import saferetry

BUSINESS_WORDS = (
    *("account", "amount", "app", "body", "category", "client", "content", "count", "customer"),
    *("data", "database", "document", "error", "event", "file", "instance", "items", "kind"),
    *("message", "model", "name", "order", "owner", "parent", "position", "request", "result"),
    *("session", "size", "source", "state", "status", "target", "timeout", "total", "type", "user"),
)
# These handle a user's arguments and models.
_SOURCES = (
    "app.py",
    "_base",
    "_handlers/idempotency",
    "_handlers/identity",
    "_worker/outbox/calls",
    "_values",
)
_PROBES = {"getattr", "hasattr", "getattr_static", "attribute_of", "has_key", "attrgetter", "get"}
_USERS_OBJECTS = {"argument", "document", "instance", "message", "model", "value"}


@cache
def suspicious_names() -> list[str]:
    names = set(BUSINESS_WORDS)
    for source in map(Path(saferetry.__file__).parent.joinpath, _SOURCES):
        for path in source.rglob("*.py") if source.is_dir() else [source]:
            for node in ast.walk(ast.parse(path.read_text())):
                names.update(_names_in(node))
    return sorted(filter(_could_be_a_field, names))


def _names_in(node: ast.AST) -> Iterator[str]:
    match node:
        case ast.arguments(kwarg=ast.arg()):  # of a wrapper that passes on keywords
            yield from (each.arg for each in ast.walk(node) if isinstance(each, ast.arg))
        case ast.Call(func=ast.Name(id=name) | ast.Attribute(attr=name)) if name in _PROBES:
            yield from _strings(node.args)
        case ast.Tuple():  # of names that a loop asks for
            yield from _strings(node.elts)
        case ast.Attribute(value=ast.Name(id=owner)) if owner in _USERS_OBJECTS:
            yield node.attr


def _strings(nodes: list[ast.expr]) -> list[str]:
    return [str(each.value) for each in nodes if isinstance(each, ast.Constant)]


def _could_be_a_field(name: str) -> bool:
    is_public = name.isidentifier() and name.islower() and not name.startswith("_")
    return is_public and not keyword.iskeyword(name)
