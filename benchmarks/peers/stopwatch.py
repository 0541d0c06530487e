"""Divides the time of a process's threads among stages, which are functions that it wraps."""

from __future__ import annotations

import functools
import gc
import threading
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

COLLECTOR = "Garbage collection"


@dataclass
class Seconds:
    """The CPU time and the waits of each stage, without those of the stages that it calls."""

    cpu: Counter[str] = field(default_factory=Counter)
    waiting: Counter[str] = field(default_factory=Counter)


class _Thread(threading.local):
    def __init__(self) -> None:
        self.stages: list[str] = []
        self.cpu = self.now = 0.0  # when it last entered or left a stage


class Stopwatch:
    """Each call of a wrapper reads two clocks twice, so wrap those that get a whole batch."""

    def __init__(self) -> None:
        self._seconds = Seconds()
        self._thread = _Thread()
        gc.callbacks.append(self._on_collection)

    def timed(self, function: Callable[..., Any], stage: str) -> Callable[..., Any]:
        """Return a wrapper whose calls count towards a stage."""

        @functools.wraps(function)
        def wrapper(*args: Any, **kwargs: Any) -> Any:
            self._enter(stage)
            try:
                return function(*args, **kwargs)
            finally:
                self._leave()

        return wrapper

    def read(self) -> Seconds:
        """Return a copy of the totals."""
        return Seconds(self._seconds.cpu.copy(), self._seconds.waiting.copy())

    def _on_collection(self, phase: str, _info: object) -> None:
        if phase == "start":
            self._enter(COLLECTOR)
        else:
            self._leave()

    def _enter(self, stage: str) -> None:
        self._charge()
        self._thread.stages.append(stage)

    def _leave(self) -> None:
        self._charge()
        self._thread.stages.pop()

    def _charge(self) -> None:
        thread = self._thread
        cpu, now = time.thread_time(), time.perf_counter()
        used, elapsed = cpu - thread.cpu, now - thread.now
        thread.cpu, thread.now = cpu, now
        if thread.stages:
            self._seconds.cpu[thread.stages[-1]] += used
            self._seconds.waiting[thread.stages[-1]] += elapsed - used
