"""The timers of the outbox's chaos run. Each sets the next of its chain, and stores its firing.

A firing has a new ID in every attempt, so that no duplicate key hides a timer that commits twice.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

from pymongo.database import Database

from saferetry import App
from tests.suites.chaos.outbox_timer_keys import add_keyed_timers

_FLAG_FILE = "has-timers"
_INTERVAL = 10  # messages of a partition
_DELAYS = (1.0, 0.0, 2.0)  # seconds, for each link of a chain
_LEASE = 10  # seconds
_TOLERANCE = 0.001  # seconds; MongoDB shares the workers' clock, but has only milliseconds

Document = dict[str, Any]


def enable(folder: Path) -> None:
    """Make the workers that report to this folder set timers."""
    (folder / _FLAG_FILE).touch()


def add_timers(app: App, database: Database[Any], folder: Path) -> Callable[[Document], None]:
    """Return what a worker's handler calls for each effect."""
    if not (folder / _FLAG_FILE).exists():
        return lambda _effect: None

    @app.timer(lease=_LEASE)
    def fire(effect: str, link: int, due: float) -> None:
        database.firings.insert_one({"effect": effect, "link": link, "lateness": time.time() - due})
        if link + 1 < len(_DELAYS):
            set_link(effect, link + 1)

    def set_link(effect: str, link: int) -> None:
        fire.after(_DELAYS[link], effect, link, time.time() + _DELAYS[link])

    change_keyed_timer = add_keyed_timers(app, database)

    def set_timers(effect: Document) -> None:
        if _has_chain(effect):
            set_link(effect["_id"], 0)
        change_keyed_timer(effect)

    return set_timers


def errors(effects: Iterable[Document], firings: Sequence[Document]) -> list[str]:
    """Compare the firings with the committed effects."""
    links = range(len(_DELAYS))
    expected = {(each["_id"], link) for each in filter(_has_chain, effects) for link in links}
    fired = Counter((each["effect"], each["link"]) for each in firings)
    counts = {
        "have not fired": len(expected - fired.keys()),
        "took effect again": fired.total() - len(fired),
        "were set by a rolled-back attempt": len(fired.keys() - expected),
        "fired early": sum(each["lateness"] < -_TOLERANCE for each in firings),
    }
    found = [f"{count} timers {fault}" for fault, count in counts.items() if count]
    return found if expected else ["no message has set a timer"]


def _has_chain(effect: Document) -> bool:
    return effect["offset"] % _INTERVAL == 0
