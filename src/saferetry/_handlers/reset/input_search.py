"""Finds the files, streams and iterators that a handler may read.

Containers and records, such as dataclasses, hold a call's data. Any other object may be a service,
whose iterators, pipes and sockets serve all its calls, so it is searched only for files and
streams. If it holds a lock, other threads use it too, and it is not searched at all.

An argument's files belong to the call. A file of the current HTTP request may have nothing to do
with it, so that is never moved if somebody has begun to read it. Who reads a file cannot be found
out by replacing its methods: loops and cached methods bypass those, and copies inherit them.
"""

import dataclasses
import gc
import io
import itertools
import operator
import os
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import AsyncIterator, Iterable, Iterator
from contextlib import suppress
from enum import Enum, auto
from functools import lru_cache
from logging import Logger
from types import FunctionType, MappingProxyType, ModuleType, SimpleNamespace
from typing import Any, NamedTuple

from saferetry._base.objects import (
    CONTAINERS,
    dict_of,
    is_instance,
    items_of,
    module_name_of,
    native_base_of,
    slots_of,
)
from saferetry._frameworks import flask, starlette
from saferetry._handlers.identity.messages import is_consumer
from saferetry._values.serialization import LEAF_TYPES

# The search is bounded, because an argument may lead to the whole application.
_MAX_DATA = 20_000  # containers and records
MAX_PARTS = 300  # objects behind each other object, nearest first
_SAMPLE = 20  # items of a container among those; the rest count only if these lead to a file
_LARGE = 100  # items, beyond which a container of data is first checked as a whole
_MAX_REFERENCES = 100  # that this check follows for each item, on average

_LOCKS = frozenset({type(threading.Lock()), type(threading.RLock())})
_NO_INPUT = (type, ModuleType, FunctionType, Logger, itertools.count, itertools.cycle)


class Role(Enum):
    """What the instances of a class are to the search."""

    NONE = auto()
    FILE = auto()
    ITERATOR = auto()
    CONTAINER = auto()
    RECORD = auto()
    OTHER = auto()


class Found(NamedTuple):
    """An object within a handler's reach, and how it was reached."""

    value: Any
    is_data: bool = True  # through containers and records alone
    is_http: bool = False  # through a request or an upload
    is_passed: bool = True  # through an argument


def requests_of(instance: object) -> list[object]:
    """Return the HTTP requests that a handler can read without getting them as arguments.

    These are the one of a class-based view, and a framework's global one. The rest of `self` and of
    a closure is left alone, because the loop around the call may be reading it.
    """
    found = [] if instance is None else [dict_of(instance).get("request")]
    found.append(flask.current_request())
    return [each for each in found if each is not None]


def search(roots: Iterable[object]) -> Iterator[Found]:
    """Yield the files, the iterators among the data, and the objects that need adapting."""
    seen: dict[int, object] = {}
    pending = deque(_without_leaves(roots))
    for _ in range(_MAX_DATA):
        if not pending:
            return
        value = pending.popleft()
        role = role_of(value)
        if role is Role.NONE or id(value) in seen:
            continue
        if role in (Role.FILE, Role.ITERATOR):
            seen[id(value)] = value
            yield Found(value)
        elif role is Role.OTHER or _holds_lock(attributes := attributes_of(value)):
            yield from _search_object(value, seen)
        else:
            seen[id(value)] = value
            items = items_of(value, _MAX_DATA) if role is Role.CONTAINER else []
            if len(items) > _LARGE and not _may_hold_input(items):
                items = []
            pending.extend(_without_leaves([*attributes, *items]))


def _may_hold_input(items: list[object]) -> bool:
    """Check all that the items refer to, level by level, with no loop in Python over objects."""
    seen: set[int] = set()
    level, allowance = items, _MAX_REFERENCES * len(items)
    while 0 < len(level) <= allowance:
        allowance -= max(len(level), _MAX_REFERENCES)
        holders = set()
        for kind in set(map(type, level)) - LEAF_TYPES:
            example = level[operator.indexOf(map(type, level), kind)]
            role = role_of(example)
            if role in (Role.FILE, Role.ITERATOR) or _needs_adapting(example):
                return True
            if role is not Role.NONE:
                holders.add(kind)
        if not holders:
            return False
        level = _of_classes(holders, level)
        by_address = dict(zip(map(id, level), level, strict=True))
        level = list(map(by_address.get, by_address.keys() - seen))
        seen.update(by_address)
        if sum(map(len, _of_classes({*CONTAINERS, OrderedDict, defaultdict}, level))) > allowance:
            return True  # without listing a service's large cache
        level = gc.get_referents(*level)
    return bool(level)


def _of_classes(kinds: set[type], values: list[object]) -> list[Any]:
    return list(itertools.compress(values, map(kinds.__contains__, map(type, values))))


def _search_object(root: object, seen: dict[int, object]) -> Iterator[Found]:
    """Search an object that may be a service, a request, a form or an upload."""
    # With each object go the items that were left out of the sample that it belongs to.
    pending: deque[tuple[object, bool, list[object]]] = deque([(root, False, [])])
    allowance = MAX_PARTS
    while pending and allowance:
        value, is_http, left_out = pending.popleft()
        role = role_of(value)
        if role in (Role.NONE, Role.ITERATOR) or id(value) in seen:
            continue
        seen[id(value)] = value
        allowance -= 1
        if role is Role.FILE or _needs_adapting(value):
            yield Found(value, is_data=False, is_http=is_http)
        if role is Role.FILE:
            pending.extend((each, is_http, []) for each in left_out)
            allowance += _SAMPLE * (1 + len(left_out))
            left_out.clear()
            continue
        members = attributes_of(value)
        if role is Role.OTHER:
            if _holds_lock(members):
                continue
            is_http = is_http or _has_content_type(value)
        elif role is Role.CONTAINER:
            items = _without_leaves(items_of(value, _MAX_DATA))
            members += items[:_SAMPLE]
            left_out = items[_SAMPLE:] or left_out
        pending.extend((each, is_http, left_out) for each in _without_leaves(members))


def role_of(value: object) -> Role:
    kind: type = type(value)  # unlike `isinstance`, this does not evaluate a lazy proxy
    role = _role_of_class(kind)
    # An async wrapper, such as that of aiofiles, is rewound through its file.
    is_wrapper = role is Role.ITERATOR and hasattr(kind, "readlines")
    if is_wrapper and any(is_file(_innermost(each)) for each in attributes_of(value)):
        return Role.OTHER
    return role


@lru_cache(maxsize=1024)
def _role_of_class(kind: type) -> Role:
    module = module_name_of(kind)
    if issubclass(kind, _NO_INPUT) or module == "unittest.mock":
        return Role.NONE
    # A WSGI server's body need not derive from `IOBase`.
    if issubclass(kind, io.IOBase) or (issubclass(kind, Iterator) and hasattr(kind, "readlines")):
        return Role.FILE
    if issubclass(kind, Iterator | AsyncIterator):
        return Role.ITERATOR
    if issubclass(kind, CONTAINERS):
        return Role.CONTAINER
    if module.partition(".")[0] in ("pymongo", "bson", "saferetry"):
        return Role.NONE
    marks = ("__pydantic_fields_set__", "__attrs_attrs__", "__struct_fields__")
    if dataclasses.is_dataclass(kind) or any(hasattr(kind, each) for each in marks):
        return Role.RECORD
    return Role.RECORD if issubclass(kind, SimpleNamespace) else Role.OTHER


def attributes_of(value: object) -> list[object]:
    if type(value) in CONTAINERS:  # the commonest
        return []
    if type(value) is MappingProxyType:
        return gc.get_referents(value)  # the mapping behind it, whose own methods are not run
    return [*dict.values(dict_of(value)), *slots_of(value).values()]


def _without_leaves(values: Iterable[object]) -> list[object]:
    return [each for each in values if type(each) not in LEAF_TYPES]


def _holds_lock(attributes: list[object]) -> bool:
    return not _LOCKS.isdisjoint(map(type, attributes))


def _has_content_type(value: object) -> bool:
    """Return whether an object is an HTTP request or an upload."""
    return hasattr(type(value), "content_type") or "content_type" in dict.keys(dict_of(value))


def _needs_adapting(value: object) -> bool:
    return (
        starlette.is_request(value) or is_streamed_response(value) or is_named_temporary_file(value)
    )


def is_named_temporary_file(value: object) -> bool:
    """Return whether a value is the wrapper of a file, such as Django's upload on disk."""
    return is_instance(value, "tempfile", "_TemporaryFileWrapper")


def is_streamed_response(value: object) -> bool:
    """Return whether a value is a response of `requests`, which any copy would download."""
    is_response = is_instance(value, "requests.models", "Response")
    return is_response and dict_of(value).get("_content_consumed") is False


def is_file(value: object) -> bool:
    kind: type = type(value)
    return _role_of_class(kind) is Role.FILE


def is_built_in(value: object) -> bool:
    kind: type = type(value)
    return native_base_of(kind) is kind


def is_input(found: Found) -> bool:
    """Return whether a file or an iterator holds data for the handler to read."""
    source = found.value
    if not is_file(source):
        return not is_consumer(source)  # the loop around the handler reads that
    if is_closed(source):
        return False
    if is_built_in(source) and not (found.is_data or is_seekable(source)):
        return False  # a pipe or a socket
    with suppress(Exception):  # a stream need not have these methods
        if source.writable():
            return source.readable() and is_seekable(source) and not _is_at_end(source)
    return True


def is_begun_upload(found: Found) -> bool:
    """Return whether the view, or a thread of its own, has read from a file of the request."""
    return not found.is_passed and is_seekable(found.value) and position_of(found.value) != 0


def _is_at_end(file: Any) -> bool:
    """Tell a log or an output buffer from an upload, which is open for writing too."""
    # Without seeking, because another thread may be using it.
    file = _innermost(file)
    data = file.buffer if isinstance(file, io.TextIOWrapper) else file
    size = len(data.getvalue()) if hasattr(data, "getvalue") else os.fstat(file.fileno()).st_size
    return bool(file.tell() >= size)


def _innermost(file: object) -> Any:
    """Return the file to which a wrapper such as `SpooledTemporaryFile` passes all its work."""
    return next(filter(is_file, attributes_of(file)), file)


def position_of(source: Any) -> int | None:
    with suppress(Exception):  # it is a stream, or a text file within a loop
        return int(source.tell()) if is_file(source) and not is_closed(source) else None
    return None


def is_closed(file: Any) -> bool:
    with suppress(Exception):
        return file.closed is True
    return False


def is_seekable(file: Any) -> bool:
    with suppress(Exception):
        return not is_closed(file) and bool(file.seekable())
    return False
