"""The timers with a key in the outbox's chaos run. `timer_history.py` is their oracle.

Messages with similar offsets move and cancel the same key's timer, so a batch changes one key
several times, and competes for it with the other partitions and with the firing.
"""

from collections.abc import Callable
from typing import Any

from pymongo.database import Database

from saferetry import App
from tests.suites.chaos.timer_history import cancellation, firing, setting

_INTERVAL = 5  # messages of a partition, for each change
_CHANGES_PER_KEY = 4  # in each partition
# Seconds, or None for a cancellation. The length varies the last change of a key.
_DELAYS = (0.0, 0.5, None, 0.0, 0.1)
_LEASE = 10  # seconds


def add_keyed_timers(app: App, database: Database[Any]) -> Callable[[dict[str, Any]], None]:
    """Return what a worker's handler calls for each effect."""

    @app.timer(key="key", lease=_LEASE)
    def expire(key: str, token: str) -> None:
        database.history.insert_one(firing(key, token))

    def change(effect: dict[str, Any]) -> None:
        number, remainder = divmod(effect["offset"], _INTERVAL)
        if remainder:
            return
        key = f"key-{number // _CHANGES_PER_KEY}"
        delay = _DELAYS[(number + effect["partition"]) % len(_DELAYS)]
        if delay is None:
            database.history.insert_one(cancellation(key))
            expire.cancel(key)
        else:
            entry = setting(key, delay)
            database.history.insert_one(entry)
            expire.after(delay, key, entry["token"])

    return change
