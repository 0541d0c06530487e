"""The workload of the consumer's chaos run if its producer resends, and its topic has a key."""

from __future__ import annotations

from collections import Counter
from itertools import pairwise
from typing import Any

from tests.suites.chaos.harness import Damage
from tests.suites.chaos.rollout import Service


class Resending(Service):
    """A `Workload` in which each event must take effect once, through any one of its messages."""

    def __init__(self, *arguments: Any, **keywords: Any) -> None:
        super().__init__(*arguments, **keywords)
        self._database.create_collection("invoices")

    def progress(self) -> Counter[int]:
        # A duplicate has no effect that could be counted.
        offsets = self._database.saferetry_progress.find({"next": {"$gt": 0}})
        return Counter({each["_id"]["partition"]: each["next"] for each in offsets})

    def verify(self, produced: Counter[int]) -> Damage:
        effects = self._database.effects.find().sort(["partition", "number"]).to_list()
        event_at = self._stream.event_at
        found = Counter(event_at(each["partition"], each["offset"]) for each in effects)
        expected = {
            event_at(partition, offset)
            for partition, count in produced.items()
            for offset in range(count)
        }
        numbered = [(each["partition"], each["offset"]) for each in effects if "number" in each]
        return Damage(
            missing=len(expected - found.keys()),
            doubled=found.total() - len(found),
            out_of_order=sum(earlier > later for earlier, later in pairwise(numbered)),
        )

    def has_no_timers(self) -> bool:
        """Return whether each timer has fired."""
        return self._database.saferetry_outbox.find_one() is None

    def wrong_invoices(self) -> list[str]:
        """Describe each message whose timer has not fired once, or has fired without an effect."""
        fired = Counter(
            (each["partition"], each["offset"]) for each in self._database.invoices.find()
        )
        due = Counter(
            each for each in self.positions_from(0) if self._stream.event_at(*each).sets_timer
        )
        return [
            f"{fired[each]} timers have fired for partition and offset {each}, not {due[each]}"
            for each in sorted((fired - due) + (due - fired))
        ]

    def positions_from(self, start: int) -> set[tuple[int, int]]:
        """Return the partition and offset of each message that has taken effect, from an offset."""
        effects = self._database.effects.find({"offset": {"$gte": start}})
        return {(each["partition"], each["offset"]) for each in effects}

    def undo(self, positions: set[tuple[int, int]]) -> None:
        """Take back the writes of these messages, which must be the last of their partitions."""
        for partition in {partition for partition, _ in positions}:
            offsets = [offset for each, offset in positions if each == partition]
            query = {"partition": partition, "offset": {"$in": offsets}}
            self._database.effects.delete_many(query)
            self._database.failures.delete_many(query)
            self._database.invoices.delete_many(query)
            self._database.counters.update_one(
                {"_id": partition}, {"$inc": {"count": -len(offsets)}}
            )

    def omissions(self) -> list[str]:
        positions = [(each["partition"], each["offset"]) for each in self._database.effects.find()]
        if all(self._stream.event_at(*each) == each for each in positions):
            return [*super().omissions(), "no copy has overtaken its original"]
        return super().omissions()
