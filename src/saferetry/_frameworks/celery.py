"""Notices Celery's tasks through its signals, without importing Celery."""

import sys
from collections.abc import Callable
from contextlib import ExitStack
from importlib import import_module

# With `task_always_eager` nothing is published, and the task runs in its caller's context.
_SIGNALS = ("before_task_publish", "task_prerun")


class TaskWatch:
    """Calls a function with the name of each task that is queued, or that starts to run."""

    def __init__(self, on_task: Callable[[str], None]) -> None:
        self._on_task = on_task
        self._connections: ExitStack | None = None

    def connect_if_imported(self) -> None:
        """Begin to listen once the application has imported Celery, which it may do at any time."""
        if self._connections is not None or "celery.app.base" not in sys.modules:
            return
        # Under lazy imports, Celery itself loads this module only for its first task.
        signals = import_module("celery.signals")
        if all(hasattr(signals, name) for name in _SIGNALS):
            self._connections = ExitStack()
            for name in _SIGNALS:
                signal = getattr(signals, name)
                signal.connect(self._receive, weak=False, dispatch_uid=id(self))
                self._connections.callback(signal.disconnect, dispatch_uid=id(self))

    def close(self) -> None:
        """Stop listening."""
        if self._connections is not None:
            self._connections.close()

    def _receive(self, sender: object, **_details: object) -> None:
        self._on_task(str(getattr(sender, "name", sender)))  # a task, or the name of one
