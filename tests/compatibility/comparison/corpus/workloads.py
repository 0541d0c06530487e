"""Counts the work that a client gives MongoDB."""

import threading
from collections import Counter

from pymongo.monitoring import CommandListener

_PROFILE_BYTES = 64 * 2**20


class Commands(CommandListener):
    """Counts the commands that a client sends, by name and collection. Thread-safe."""

    def __init__(self):
        self._sent = Counter()
        self._lock = threading.Lock()

    def started(self, event):
        target = event.command[event.command_name]
        with self._lock:
            self._sent[event.command_name, target if isinstance(target, str) else None] += 1

    def succeeded(self, event):
        pass

    def failed(self, event):
        pass

    def total(self, *names, collection=None):
        """Count the commands with one of these names, or with any."""
        with self._lock:
            return sum(
                count
                for (name, target), count in self._sent.items()
                if (not names or name in names) and collection in (None, target)
            )


def start_profiler(database):
    database.create_collection("system.profile", capped=True, size=_PROFILE_BYTES)
    database.command("profile", 2)


def profiled(database, app_name, **query):
    """Return the sums of the profiler's figures, such as `docsExamined`, for one client."""
    fields = {"_id": False, "docsExamined": True, "nModified": True}
    totals = Counter()
    for entry in database.system.profile.find({"appName": app_name, **query}, fields):
        totals.update(entry)
    return totals
