"""Looking at the stacks of the process's other threads."""

from __future__ import annotations

import gc
import operator
import sys
from types import FrameType
from typing import Any, cast


def innermost_frames() -> dict[int, FrameType]:
    """Return the frame that each thread is executing, by the thread's ID. Thread-safe.

    On Python 3.11, a garbage collection within `sys._current_frames` can deadlock the whole
    process (CPython gh-106883), so the collector is paused for that call.
    """
    if sys.version_info >= (3, 12) or not gc.isenabled():
        return sys._current_frames()
    # `map` makes these calls without letting another thread run, so none sees the pause.
    calls: tuple[Any, ...] = (gc.disable, sys._current_frames, gc.enable)
    try:
        # In a local variable, the result would form a cycle with this frame, and keep all alive.
        return cast("dict[int, FrameType]", list(map(operator.call, calls))[1])
    except BaseException:  # from an audit hook
        gc.enable()
        raise
