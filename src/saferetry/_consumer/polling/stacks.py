"""Looking at the stacks of the process's other threads."""

from __future__ import annotations

import gc
import operator
import sys
from types import FrameType
from typing import Any


def innermost_frames() -> dict[int, FrameType]:
    """Return the frame that each thread is executing, by the thread's ID. Thread-safe.

    Before Python 3.11.9, a garbage collection within `sys._current_frames` can deadlock the whole
    process (CPython gh-106883), so the collector is paused for that call.
    """
    if not gc.isenabled():
        return sys._current_frames()
    # `map` makes these calls without letting another thread run, so none sees the pause.
    calls: tuple[Any, ...] = (gc.disable, sys._current_frames, gc.enable)
    frames: dict[int, FrameType]
    try:
        _, frames, _ = map(operator.call, calls)
    finally:
        gc.enable()  # an audit hook can raise
    return frames
