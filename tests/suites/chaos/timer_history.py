"""The oracle for timers with a key: their changes and firings, in the order of the commits.

Each transaction inserts an entry for each timer that it sets, cancels or fires. Inserts conflict
with nothing, so they do not provide the isolation that is being tested. A change stream then gives
their order. Through mongos, they are on the outbox's shard, whose oplog has that order.

Each attempt gives a timer a new token, so that a firing names the very call that has set it.
"""

import time
import uuid
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import takewhile
from typing import Any

from pymongo.database import Database

_TOLERANCE = 0.001  # seconds; MongoDB shares the workers' clock, but has only milliseconds

Entry = dict[str, Any]


def setting(key: str, delay: float) -> Entry:
    """Return the entry for a timer that is about to be set with the arguments `key` and `token`."""
    return {"action": "set", "key": key, "token": uuid.uuid4().hex, "due": time.time() + delay}


def cancellation(key: str) -> Entry:
    return {"action": "cancel", "key": key}


def firing(key: str, token: str) -> Entry:
    return {"action": "fire", "key": key, "token": token, "at": time.time()}


class History:
    """The entries that are committed to the collection `history` from now on."""

    def __init__(self, database: Database[Any]) -> None:
        self._database = database
        self._start = database.command("create", "history")["operationTime"]

    def read(self) -> list[Entry]:
        """Return them in the order of their commits. The workers must have ended."""
        history = self._database.history
        end = history.insert_one({"action": "end"}).inserted_id
        inserts = [{"$match": {"operationType": "insert"}}]
        with history.watch(inserts, start_at_operation_time=self._start) as stream:
            entries = (event["fullDocument"] for event in stream)
            return list(takewhile(lambda entry: entry["_id"] != end, entries))

    def stored_timers(self) -> list[tuple[str, str]]:
        """Return the key and the token of each document that occupies a slot in the outbox."""
        timers = self._database.saferetry_outbox.find({"slot": {"$exists": True}})
        return [tuple(each.get("args", ("a placeholder", ""))) for each in timers]


def errors(entries: Iterable[Entry], stored: Sequence[tuple[str, str]]) -> list[str]:
    """Replay the entries. Only a key's latest timer may fire, or be stored at the end."""
    counts = Counter[str]()
    latest: dict[str, Entry] = {}
    fates: dict[str, str] = {}  # by token
    for entry in entries:
        key, action = entry["key"], entry["action"]
        current = latest.get(key)
        if action == "fire" and (current is None or current["token"] != entry["token"]):
            counts[fates.get(entry["token"], "were set by a rolled-back attempt")] += 1
            continue
        if current is not None:
            fates[latest.pop(key)["token"]] = {
                "set": "fired after their replacement",
                "cancel": "fired after their cancellation",
                "fire": "took effect again",
            }[action]
        if action == "set":
            latest[key] = entry
        elif action == "fire":
            counts["fired early"] += entry["at"] < current["due"] - _TOLERANCE
    expected = Counter((key, entry["token"]) for key, entry in latest.items())
    counts["are lost"] = (expected - Counter(stored)).total()
    counts["remain without cause"] = (Counter(stored) - expected).total()
    return [f"{count} timers with a key {fault}" for fault, count in counts.items() if count]


def tally(entries: Iterable[Entry]) -> Counter[str]:
    """Count the firings, and the moves and cancellations that have met a timer."""
    names = {"set": "moves", "cancel": "cancellations", "fire": "firings"}
    counts = Counter(dict.fromkeys(names.values(), 0))
    has_timer: dict[str, bool] = {}
    for entry in entries:
        counts[names[entry["action"]]] += has_timer.get(entry["key"], False)
        has_timer[entry["key"]] = entry["action"] == "set"
    return counts


def omissions(counts: Counter[str]) -> list[str]:
    """Name each of the things that a run has counted, but never met."""
    return [f"the run had no {name}" for name, count in counts.items() if not count]


def describe(counts: Counter[str]) -> str:
    return ", ".join(f"{count} {name}" for name, count in counts.items())
