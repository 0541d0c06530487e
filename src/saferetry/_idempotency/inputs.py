"""Input that an attempt uses up, and that no copy can bring back: files, streams and iterators.

What an attempt has read is rewound. If that is impossible, reading it again is an error.

A stream raises that error only when the rerun reads it, because its owner may have kept the data,
as a request keeps its JSON. The steps of an iterator cannot be intercepted, so a used one refuses
the whole rerun.

Containers and records, such as dataclasses, hold a call's data. Any other object may be a service,
whose iterators, pipes and sockets serve all its calls, so it is searched only for files and
streams. If it holds a lock, other threads use it too, and it is not searched at all.

An argument's files belong to the call. A file of the current HTTP request may have nothing to do
with it, so that is left alone if somebody has begun to read it. Who reads a file cannot be found
out by replacing its methods: loops and cached methods bypass those, and copies inherit them.
"""

from __future__ import annotations

import dataclasses
import gc
import io
import itertools
import operator
import os
import sys
import threading
from collections import OrderedDict, defaultdict, deque
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping
from contextlib import ExitStack, suppress
from enum import Enum, auto
from functools import lru_cache, partial
from logging import Logger
from types import (
    AsyncGeneratorType,
    BuiltinMethodType,
    CellType,
    FrameType,
    FunctionType,
    GeneratorType,
    ModuleType,
    SimpleNamespace,
)
from typing import Any, NamedTuple, NoReturn

from saferetry._base.objects import (
    CONTAINERS,
    are_same,
    dict_of,
    items_of,
    native_base_of,
    slots_of,
)
from saferetry._driver.binding import AmbientTransaction, current_transaction
from saferetry._identity.messages import is_consumer
from saferetry._transaction.base import Transaction
from saferetry._values.models import is_instance
from saferetry._values.serialization import LEAF_TYPES
from saferetry.errors import TransactionUsageError

# The search is bounded, because an argument may lead to the whole application.
_MAX_DATA = 20_000  # containers and records
_MAX_PARTS = 300  # objects behind each other object, nearest first
_SAMPLE = 20  # items of a container among those; the rest count only if these lead to a file
_LARGE = 100  # items, beyond which a container of data is first checked as a whole
_MAX_REFERENCES = 100  # that this check follows for each item, on average

_LOCKS = frozenset({type(threading.Lock()), type(threading.RLock())})
_NO_INPUT = (type, ModuleType, FunctionType, Logger, itertools.count, itertools.cycle)
# What links an iterator to its source, as in `iter(lambda: file.read(4096), b"")`.
_LINKS = (tuple, FunctionType, CellType, BuiltinMethodType, partial)
_CALLING_ITERATOR = type(iter(int, 0))  # its copy would call the same function
# Python 3.15 loops over these with an index on the frame's stack, which no API shows.
_LOOPED_BY_INDEX = (list, tuple, str, bytes) if sys.version_info >= (3, 15) else ()
_READS = (
    *("read", "read1", "readall", "readinto", "readinto1", "readline", "readlines", "peek"),
    *("__iter__", "__next__", "stream", "read_chunked"),  # the last two are urllib3's
)
# On a closed file these raise `ValueError`, which a handler would take for bad data.
_USES = (*_READS, "__enter__", "readable", "seekable", "seek", "tell")

_in_flight: set[Inputs] = set()


class _Role(Enum):
    """What the instances of a class are to the search."""

    NONE = auto()
    FILE = auto()
    ITERATOR = auto()
    CONTAINER = auto()
    RECORD = auto()
    OTHER = auto()


class _Found(NamedTuple):
    """An object within a handler's reach, and how it was reached."""

    value: Any
    is_data: bool = True  # through containers and records alone
    is_http: bool = False  # through a request or an upload
    is_passed: bool = True  # through an argument


class _Start(NamedTuple):
    """A file or an iterator at the beginning of an attempt."""

    found: _Found
    position: int | None
    progress: list[object]


class Inputs:
    """The files and iterators of one call, through all its attempts.

    Args:
        origin: the handler, for messages.

    Attributes:
        not_to_copy: the objects, by `id`, whose copy would read or share their input.
    """

    def __init__(self, origin: str) -> None:
        self.not_to_copy: dict[int, object] = {}
        self._origin = origin
        self._attempts_transaction: AmbientTransaction | None = None
        # The other dicts and sets are by `id` too. These describe the running attempt.
        self._roots: dict[int, object] = {}
        self._starts: dict[int, _Start] = {}
        self._known: dict[int, object] = {}
        self._streamed: dict[int, object] = {}
        self._blocks = ExitStack()
        # These last for the whole call.
        self._spent: dict[int, object] = {}
        self._known_earlier: dict[int, object] = {}
        self._postponed: list[_Start] = []
        self._shared: set[int] = set()
        self._adapted: dict[int, object] = {}
        self._adapters = ExitStack()

    def watch(
        self,
        arguments: Collection[object],
        requests: Collection[object] = (),
        *,
        needs_iterators: bool = True,
    ) -> None:
        """Note the state of an attempt's input. Call this in the attempt's context.

        Args:
            arguments: what the attempt is about to get.
            requests: what `requests_of` returns.
            needs_iterators: whether the attempt may be expected to use the arguments' iterators.

        Raises:
            TransactionUsageError: an earlier attempt has used one of their iterators.
        """
        self._attempts_transaction = current_transaction.get()
        self._known |= {id(each): each for each in _streams_of_forms([*arguments, *requests])}
        passed = _search(self._new_roots(arguments))
        implied = (each._replace(is_passed=False) for each in _search(self._new_roots(requests)))
        for found in itertools.chain(passed, implied):
            value = found.value
            if id(value) in self._known:
                continue
            self._known[id(value)] = value
            if _role_of(value) is _Role.OTHER:
                self._adapt(value)
            elif self._is_spent(value):
                if _can_intercept(found):
                    self._block(value)
                elif needs_iterators:
                    self._refuse(value)
            else:
                self._start(found)
        if self._starts:
            self._note_shared_files()

    def rewind(self) -> None:
        """Undo the reading of an attempt that was rolled back, or note that it cannot be undone.

        A partly read file in an ordinary object is left to `prepare_rerun`. Its holder may have
        read ahead, as a `TarFile` does, and the caller may go on with it after a failed call.
        """
        self._blocks.close()
        used: list[tuple[object, int | None]] = []
        for address, start in self._starts.items():
            if address not in self._shared and _has_advanced(start):
                if start.position and not start.found.is_data and _is_seekable(start.found.value):
                    self._postponed.append(start)
                else:
                    used.append((start.found.value, start.position))
        # A request opens its stream and its uploads when the handler first asks for them.
        used += [
            (found.value, 0)
            for found in _search(self._roots.values())
            if found.is_http and id(found.value) not in self._known and _has_been_read(found.value)
        ]
        self._spent |= {id(value): value for value, start in used if not _seek(value, start)}
        self._spent |= self._streamed
        self._known_earlier |= self._known
        self._forget_attempt()

    def prepare_rerun(self) -> None:
        """Rewind all input, including the files that move only for a rerun."""
        self.rewind()
        while self._postponed:
            start = self._postponed.pop()
            if not _seek(start.found.value, start.position):
                self._spent[id(start.found.value)] = start.found.value

    def rule_out_rerun(self) -> None:
        """Leave the files that move only for a rerun where the failed attempt has left them."""
        self._postponed.clear()

    def release(self) -> None:
        """End the call, and leave its input as usable as it would be without saferetry."""
        self._blocks.close()
        self._adapters.close()
        self._adapted = {}
        self._forget_attempt()

    def _new_roots(self, roots: Collection[object]) -> list[object]:
        new = {id(root): root for root in roots if id(root) not in self._roots}
        self._roots |= new
        return list(new.values())

    def _start(self, found: _Found) -> None:
        source = found.value
        if not _is_input(found):
            return
        self._starts[id(source)] = _Start(found, _position_of(source), _progress(source))
        if any(type(part) is _CALLING_ITERATOR for part in _parts_of(source)):
            self.not_to_copy[id(source)] = source

    def _forget_attempt(self) -> None:
        _in_flight.discard(self)
        self._roots, self._starts, self._known, self._streamed = {}, {}, {}, {}

    def _is_spent(self, source: object) -> bool:
        if id(source) in self._spent:
            return True
        # The rerun's copy of a spent stream may read from the same socket.
        is_new = id(source) not in self._known_earlier
        may_be_copy = is_new and type(source) in map(type, self._spent.values())
        return may_be_copy and _is_file(source) and not _is_seekable(source)

    def _note_shared_files(self) -> None:
        """Leave a file alone if it was in use already, and a concurrent call has it too.

        That is a service's file, or the one that a loop is reading to feed those calls.
        """
        _in_flight.add(self)
        for other in _in_flight.copy():
            transactions = {self._attempts_transaction, other._attempts_transaction}
            if len(transactions) == 1 or None in transactions:
                continue
            for address, start in other._starts.copy().items():
                own = self._starts.get(address)
                if own and own.position != 0 and _is_file(start.found.value):
                    self._shared.add(address)
                    other._shared.add(address)

    def _refuse(self, source: object) -> NoReturn:
        error = TransactionUsageError(
            f"{self._origin} must run again, but an earlier attempt may have read from its "
            f"{type(source).__name__}, which cannot be rewound. Nothing was committed. Read that "
            "input before the call, and pass bytes or a list. If it is not the handler's input, "
            "keep it in an ordinary object or a global, not in a container, dataclass or model"
        )
        transaction = self._attempts_transaction or current_transaction.get()
        if isinstance(transaction, Transaction):
            transaction.lifecycle.doom(error, retry=False)  # even if the handler catches it
        raise error

    def _block(self, stream: Any) -> None:
        """Refuse the attempt's reading of a spent stream, unless it first seeks by itself."""
        undo = self._blocks.enter_context(ExitStack())
        is_closed = _is_closed(stream)
        # A loop over a built-in text file calls none of its methods, but those of its buffer.
        target = stream.buffer if isinstance(stream, io.TextIOWrapper) and not is_closed else stream

        def refuse(*_args: object, **_kwargs: object) -> NoReturn:
            self._refuse(stream)

        def seek(*args: object, **kwargs: object) -> object:
            position = real_seek(*args, **kwargs)
            undo.close()
            return position

        real_seek: Any = getattr(target, "seek", None)
        kind = type(target)
        methods: dict[str, Callable[..., object]] = {"seek": seek}
        methods |= dict.fromkeys(_USES if is_closed else _READS, refuse)
        methods = {name: methods[name] for name in methods if callable(getattr(kind, name, None))}
        try:  # Python looks for special methods in the class alone
            members = {name: staticmethod(each) for name, each in methods.items()}
            target.__class__ = type(kind.__name__, (kind,), {"__slots__": (), **members})
            undo.callback(setattr, target, "__class__", kind)
        except Exception:  # noqa: BLE001 - it is a built-in class, or allows no subclass
            _override(target, methods, undo)

    def _adapt(self, value: Any) -> None:
        """Cover the HTTP messages whose body is read through a method, and not from a stream."""
        if id(value) in self._adapted:
            return
        self._adapted[id(value)] = value
        if _is_streamed_response(value):
            self.not_to_copy[id(value)] = value
            _download_when_iterated(value, self._adapters)
        else:
            self._watch_stream_method(value)

    def _watch_stream_method(self, request: Any) -> None:
        """Starlette's request shows no sign of a body that was read in part."""
        real_stream = request.stream

        def stream() -> object:
            if self._adapted and "_body" not in dict_of(request):
                if id(request) in self._spent:
                    self._refuse(request)
                self._streamed[id(request)] = request
            return real_stream()

        _override(request, {"stream": stream}, self._adapters)


def requests_of(instance: object) -> list[object]:
    """Return the HTTP requests that a handler can read without getting them as arguments.

    These are the one of a class-based view, and Flask's. The rest of `self` and of a closure is
    left alone, because the loop around the call may be reading it.
    """
    found = [] if instance is None else [dict_of(instance).get("request")]
    with suppress(AttributeError):  # Flask is still being imported, or the module is another
        if (flask := sys.modules.get("flask")) is not None and flask.has_request_context():
            found.append(flask.request._get_current_object())
    return [each for each in found if each is not None]


# Finding the input


def _streams_of_forms(roots: Iterable[Any]) -> Iterator[object]:
    """Yield the streams whose form Flask has parsed and kept. A later reader expects no data."""
    for root in roots:
        state = dict_of(root) if is_instance(root, "werkzeug.wrappers.request", "Request") else {}
        if state.get("form") or state.get("files"):
            yield from (state.get("stream"), root.input_stream)


def _search(roots: Iterable[object]) -> Iterator[_Found]:
    """Yield the files, the iterators among the data, and the HTTP messages that need adapting."""
    seen: dict[int, object] = {}
    pending = deque(_without_leaves(roots))
    for _ in range(_MAX_DATA):
        if not pending:
            return
        value = pending.popleft()
        role = _role_of(value)
        if role is _Role.NONE or id(value) in seen:
            continue
        if role in (_Role.FILE, _Role.ITERATOR):
            seen[id(value)] = value
            yield _Found(value)
        elif role is _Role.OTHER or _holds_lock(attributes := _attributes_of(value)):
            yield from _search_object(value, seen)
        else:
            seen[id(value)] = value
            items = items_of(value, _MAX_DATA) if role is _Role.CONTAINER else []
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
            role = _role_of(example)
            if role in (_Role.FILE, _Role.ITERATOR) or _needs_adapting(example):
                return True
            if role is not _Role.NONE:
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


def _search_object(root: object, seen: dict[int, object]) -> Iterator[_Found]:
    """Search an object that may be a service, a request, a form or an upload."""
    # With each object go the items that were left out of the sample that it belongs to.
    pending: deque[tuple[object, bool, list[object]]] = deque([(root, False, [])])
    allowance = _MAX_PARTS
    while pending and allowance:
        value, is_http, left_out = pending.popleft()
        role = _role_of(value)
        if role in (_Role.NONE, _Role.ITERATOR) or id(value) in seen:
            continue
        seen[id(value)] = value
        allowance -= 1
        if role is _Role.FILE or _needs_adapting(value):
            yield _Found(value, is_data=False, is_http=is_http)
        if role is _Role.FILE:
            pending.extend((each, is_http, []) for each in left_out)
            allowance += _SAMPLE * (1 + len(left_out))
            left_out.clear()
            continue
        members = _attributes_of(value)
        if role is _Role.OTHER:
            if _holds_lock(members):
                continue
            is_http = is_http or _has_content_type(value)
        elif role is _Role.CONTAINER:
            items = _without_leaves(items_of(value, _MAX_DATA))
            members += items[:_SAMPLE]
            left_out = items[_SAMPLE:] or left_out
        pending.extend((each, is_http, left_out) for each in _without_leaves(members))


def _role_of(value: object) -> _Role:
    kind: type = type(value)  # unlike `isinstance`, this does not evaluate a lazy proxy
    role = _role_of_class(kind)
    # An async wrapper, such as that of aiofiles, is rewound through its file.
    is_wrapper = role is _Role.ITERATOR and hasattr(kind, "readlines")
    if is_wrapper and any(_is_file(_innermost(each)) for each in _attributes_of(value)):
        return _Role.OTHER
    return role


@lru_cache(maxsize=1024)
def _role_of_class(kind: type) -> _Role:
    module = str(kind.__module__)
    if issubclass(kind, _NO_INPUT) or module == "unittest.mock":
        return _Role.NONE
    # A WSGI server's body need not derive from `IOBase`.
    if issubclass(kind, io.IOBase) or (issubclass(kind, Iterator) and hasattr(kind, "readlines")):
        return _Role.FILE
    if issubclass(kind, Iterator | AsyncIterator):
        return _Role.ITERATOR
    if issubclass(kind, CONTAINERS):
        return _Role.CONTAINER
    if module.startswith(("pymongo.", "bson.", "saferetry.")):
        return _Role.NONE
    marks = ("__pydantic_fields_set__", "__attrs_attrs__", "__struct_fields__")
    if dataclasses.is_dataclass(kind) or any(hasattr(kind, each) for each in marks):
        return _Role.RECORD
    return _Role.RECORD if issubclass(kind, SimpleNamespace) else _Role.OTHER


def _attributes_of(value: object) -> list[object]:
    if type(value) in CONTAINERS:  # the commonest
        return []
    return [*dict.values(dict_of(value)), *slots_of(value).values()]


def _without_leaves(values: Iterable[object]) -> list[object]:
    return [each for each in values if type(each) not in LEAF_TYPES]


def _holds_lock(attributes: list[object]) -> bool:
    return not _LOCKS.isdisjoint(map(type, attributes))


def _has_content_type(value: object) -> bool:
    """Return whether an object is an HTTP request or an upload."""
    return hasattr(type(value), "content_type") or "content_type" in dict.keys(dict_of(value))


def _needs_adapting(value: object) -> bool:
    return is_instance(value, "starlette.requests", "Request") or _is_streamed_response(value)


def _is_streamed_response(value: object) -> bool:
    """Return whether a value is a response of `requests`, which any copy would download."""
    is_response = is_instance(value, "requests.models", "Response")
    return is_response and dict_of(value).get("_content_consumed") is False


def _is_file(value: object) -> bool:
    kind: type = type(value)
    return _role_of_class(kind) is _Role.FILE


def _is_built_in(value: object) -> bool:
    kind: type = type(value)
    return native_base_of(kind) is kind


def _is_input(found: _Found) -> bool:
    """Return whether a file or an iterator holds data for the handler to read."""
    source = found.value
    if not _is_file(source):
        return not is_consumer(source)  # the loop around the handler reads that
    if _is_closed(source):
        return False
    if _is_built_in(source) and not (found.is_data or _is_seekable(source)):
        return False  # a pipe or a socket
    if not found.is_passed and _is_seekable(source) and _position_of(source) != 0:
        return False  # the view, or a thread of its own, is reading it
    with suppress(Exception):  # a stream need not have these methods
        if source.writable():
            return source.readable() and _is_seekable(source) and not _is_at_end(source)
    return True


def _is_at_end(file: Any) -> bool:
    """Tell a log or an output buffer from an upload, which is open for writing too."""
    # Without seeking, because another thread may be using it.
    file = _innermost(file)
    data = file.buffer if isinstance(file, io.TextIOWrapper) else file
    size = len(data.getvalue()) if hasattr(data, "getvalue") else os.fstat(file.fileno()).st_size
    return bool(file.tell() >= size)


def _innermost(file: object) -> Any:
    """Return the file to which a wrapper such as `SpooledTemporaryFile` passes all its work."""
    return next(filter(_is_file, _attributes_of(file)), file)


# Telling what has been read


def _position_of(source: Any) -> int | None:
    with suppress(Exception):  # it is a stream, or a text file within a loop
        return int(source.tell()) if _is_file(source) and not _is_closed(source) else None
    return None


def _is_closed(file: Any) -> bool:
    with suppress(Exception):
        return file.closed is True
    return False


def _is_seekable(file: Any) -> bool:
    with suppress(Exception):
        return not _is_closed(file) and bool(file.seekable())
    return False


def _has_been_read(new: object) -> bool:
    return _is_file(new) and (bool(_position_of(new)) or _is_closed(new))


def _has_advanced(start: _Start) -> bool:
    # A new string is a sign of progress even if it equals the last, as two lines of a file can.
    return not are_same(start.progress, _progress(start.found.value), by_value=(int,))


def _progress(source: object) -> list[object]:
    """Return what changes if a source is read: its own state, and that of those it draws from."""
    progress: list[object] = []
    for part in _parts_of(source):
        progress += [_is_file(part) and _is_closed(part), _position_of(part)]
        if _is_built_in(part):
            progress += _counters_of(part)  # first, because it gives a generator a frame object
        members = _members_of(part)
        progress += members
        progress += [len(each) for each in members if type(each) in (list, deque, bytearray)]
    return progress


def _parts_of(source: object) -> Collection[object]:
    """Return a source, and the files and iterators that it draws from."""
    parts: dict[int, object] = {}
    pending = deque([source])
    while pending and len(parts) < _MAX_PARTS:
        part = pending.popleft()
        if id(part) not in parts:
            parts[id(part)] = part
            pending.extend(
                each
                for each in _members_of(part)
                if type(each) in _LINKS or _role_of(each) in (_Role.FILE, _Role.ITERATOR)
            )
    return parts.values()


def _members_of(part: object) -> list[Any]:
    """Return what a part holds, such as the variables of a generator. A position says enough."""
    if _position_of(part) is not None:
        return []
    return _attributes_of(part) + gc.get_referents(part)[:_MAX_PARTS]


def _counters_of(built_in: object) -> list[object]:
    if isinstance(built_in, GeneratorType | AsyncGeneratorType):
        frame = built_in.gi_frame if isinstance(built_in, GeneratorType) else built_in.ag_frame
        if frame and _hides_position(built_in, frame):
            return [object()]  # which equals no other state, so the generator counts as used
        return [frame and frame.f_lasti]
    with suppress(Exception):  # a length may be too large
        return [operator.length_hint(built_in), getattr(built_in, "line_num", None)]
    return []


def _hides_position(generator: Any, frame: FrameType) -> bool:
    """Return whether a generator has paused in a loop that has no iterator.

    Only the loop's sequence can be seen then: the frame holds one more than its variables explain.
    """
    flag = "gi_suspended" if isinstance(generator, GeneratorType) else "ag_suspended"
    if not (_LOOPED_BY_INDEX and getattr(generator, flag)):
        return False

    def count_sequences(values: list[object]) -> int:
        return sum(issubclass(type(each), _LOOPED_BY_INDEX) for each in values)

    names = set(frame.f_code.co_varnames) - {*frame.f_code.co_cellvars, *frame.f_code.co_freevars}
    variables = [value for name, value in frame.f_locals.items() if name in names]
    explained = [generator.__name__, generator.__qualname__, *variables]
    return count_sequences(gc.get_referents(generator)) > count_sequences(explained)


# Rewinding and intercepting


def _seek(file: Any, position: int | None) -> bool:
    """Rewind a file, and return whether that has worked."""
    with suppress(Exception):
        if position is not None:
            file.seek(position)
            return _position_of(file) == position
    return False


def _can_intercept(found: _Found) -> bool:
    """Return whether a spent source can wait with its error until the handler reads it."""
    source = found.value
    if not _is_file(source):
        return False
    if not (found.is_data and _is_built_in(source)):
        return True
    # `for` and `with` bypass a built-in file's methods, but this one may be a lookup file.
    return isinstance(source, io.TextIOWrapper) and _is_seekable(source)


def _override(owner: object, methods: Mapping[str, Callable[..., object]], undo: ExitStack) -> None:
    """Give one object other methods, until `undo` is closed."""
    attributes = dict_of(owner)
    undo.callback(
        attributes.update, {name: attributes[name] for name in attributes.keys() & methods}
    )
    for name, method in methods.items():
        attributes[name] = method
        undo.callback(attributes.pop, name, None)


def _download_when_iterated(response: Any, undo: ExitStack) -> None:
    """Let `iter_content` and `iter_lines` keep the body, so that a rerun can iterate again."""

    def iter_content(*args: Any, **kwargs: Any) -> object:
        dict_of(response).pop("iter_content", None)
        _ = response.content
        return response.iter_content(*args, **kwargs)

    _override(response, {"iter_content": iter_content}, undo)
