"""Tells whether the running code may be the retry loop of a write that has failed."""

import threading
import weakref

from saferetry._base.steps import current_task


class Caller:
    """The thread or task that has created this object."""

    def __init__(self) -> None:
        task = current_task()
        self._thread = threading.current_thread()
        self._task = None if task is None else weakref.ref(task)

    @property
    def is_current(self) -> bool:
        """Whether it is the one that is running now.

        A finished task stands for its whole thread: a loop may use a new one for each attempt.
        """
        if self._thread is not threading.current_thread():
            return False
        task = None if self._task is None else self._task()
        return task is None or task is current_task() or task.done()

    @property
    def has_ended(self) -> bool:
        """Whether it is a task that has finished."""
        return self._task is not None and ((task := self._task()) is None or task.done())
