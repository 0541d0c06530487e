"""Tells whether an attempt has read from a file or an iterator, without reading from it."""

import gc
import operator
import sys
from collections import deque
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from types import (
    AsyncGeneratorType,
    BuiltinMethodType,
    CellType,
    FrameType,
    FunctionType,
    GeneratorType,
)
from typing import Any, NamedTuple

from saferetry._base.objects import are_same
from saferetry._handlers.reset.input_search import (
    MAX_PARTS,
    Found,
    Role,
    attributes_of,
    is_built_in,
    is_closed,
    is_file,
    position_of,
    role_of,
)

# What links an iterator to its source, as in `iter(lambda: file.read(4096), b"")`.
_LINKS = (tuple, FunctionType, CellType, BuiltinMethodType, partial)
# Python 3.15 loops over these with an index on the frame's stack, which no API shows.
_LOOPED_BY_INDEX = (list, tuple, str, bytes) if sys.version_info >= (3, 15) else ()


class Start(NamedTuple):
    """A file or an iterator at the beginning of an attempt."""

    found: Found
    position: int | None
    progress: list[object]


def has_been_read(new: object) -> bool:
    return is_file(new) and (bool(position_of(new)) or is_closed(new))


def has_advanced(start: Start) -> bool:
    # A new string is a sign of progress even if it equals the last, as two lines of a file can.
    return not are_same(start.progress, progress_of(start.found.value), by_value=(int,))


def progress_of(source: object) -> list[object]:
    """Return what changes if a source is read: its own state, and that of those it draws from."""
    progress: list[object] = []
    for part in parts_of(source):
        progress += [is_file(part) and is_closed(part), position_of(part)]
        if is_built_in(part):
            progress += _counters_of(part)  # first, because it gives a generator a frame object
        members = _members_of(part)
        progress += members
        progress += [len(each) for each in members if type(each) in (list, deque, bytearray)]
    return progress


def parts_of(source: object) -> Collection[object]:
    """Return a source, and the files and iterators that it draws from."""
    parts: dict[int, object] = {}
    pending = deque([source])
    while pending and len(parts) < MAX_PARTS:
        part = pending.popleft()
        if id(part) not in parts:
            parts[id(part)] = part
            pending.extend(
                each
                for each in _members_of(part)
                if type(each) in _LINKS or role_of(each) in (Role.FILE, Role.ITERATOR)
            )
    return parts.values()


def _members_of(part: object) -> list[Any]:
    """Return what a part holds, such as the variables of a generator. A position says enough."""
    if position_of(part) is not None:
        return []
    return attributes_of(part) + gc.get_referents(part)[:MAX_PARTS]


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
