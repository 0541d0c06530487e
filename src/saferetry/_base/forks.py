"""Resets the process's state after a fork, even if Python's fork hooks did not run.

uWSGI forks its workers in C, and by default does not tell Python. Such a fork shows only in a
changed process id, which each client checks before it starts a session or selects a server.
"""

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager

_resets: dict[Callable[[], None], int] = {}  # each with the id of the process that owns its state
_locks: dict[int, threading.RLock] = {}  # by process, because a parent may have held its own


def reset_after_fork(reset: Callable[[], None]) -> None:
    """Call a function once in each forked process, at the latest before a client's first command.

    Any thread may make that call, and the process may have run other code by then.
    """
    _resets[reset] = os.getpid()


@contextmanager
def recovering_from_fork() -> Iterator[None]:
    """Run the resets that are due and then the block, in one thread at a time."""
    with _locks.setdefault(os.getpid(), threading.RLock()):
        _run_due_resets()
        yield


def _run_due_resets() -> None:
    process_id = os.getpid()
    for reset, owner in _resets.copy().items():
        if owner != process_id:
            reset()
            _resets[reset] = process_id


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_run_due_resets)
