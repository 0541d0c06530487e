"""Keeps the driver's background threads from crashing the workers that uWSGI forks.

From PyMongo 4.21 on, those threads wait on a lock between their rounds. CPython keeps a table of
the threads that wait for a lock, and only its fork hook clears that table, which uWSGI does not
call. A worker that later releases any lock can therefore follow an entry into the stack of a
thread that it does not have. A thread that sleeps has no entry.
"""

import sys
import threading
import time

from pymongo import periodic_executor


class _SleepingCondition(threading.Condition):
    """Ignores notifications, so a closed client's threads end up to half a second later."""

    def wait(self, timeout: float | None = None) -> bool:
        self.release()
        try:
            time.sleep(timeout or 0)  # the driver always passes a timeout
        finally:
            self.acquire()
        return False


def prepare_for_uwsgi() -> None:
    """Let the driver's new threads sleep, if this is the process from which uWSGI forks."""
    # An application may have a module of that name too.
    worker_id = getattr(sys.modules.get("uwsgi"), "worker_id", None)
    if worker_id is not None and worker_id() == 0:
        vars(periodic_executor)["_create_condition"] = _SleepingCondition
