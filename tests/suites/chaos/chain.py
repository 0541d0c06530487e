"""The outbox's chaos run with a second app, which consumes what the first one has published."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

from tests.suites.chaos.forwarding import Forwarding, OutputDamage, compare
from tests.support.topic_reader import read_to_end


class Chain(Forwarding):
    """A `Workload` whose final effect is a document of the second app, which allows no copy."""

    worker = "tests.suites.chaos.chain_worker"

    def progress(self) -> Counter[int]:
        arrived = Counter({each["_id"]: each["next"] for each in self._database.arrived.find()})
        return arrived & super().progress()

    def verify(self, produced: Counter[int], isolation: str = "read_committed") -> OutputDamage:
        if isolation != "read_committed":
            return super().verify(produced, isolation)
        committed = {effect["_id"] for effect in self._database.effects.find()}
        received = self._database.received.find().sort("number")
        damage = compare(produced, committed, [each["effect"] for each in received])
        return replace(damage, repeated=self._count_copies())

    def omissions(self) -> list[str]:
        unmet = [] if self._count_copies() else ["the relay has repeated no message"]
        return [*super().omissions(), *unmet]

    def delete_lease(self) -> None:
        """Delete the relay's lease, without which nobody knows what its last round has sent."""
        assert self._database.saferetry_relay.delete_one({"_id": self.name}).deleted_count

    def _count_copies(self) -> int:
        messages = read_to_end(self._broker, self._topic, "read_committed")
        return len(messages) - len({dict(each.headers())["saferetry-id"] for each in messages})
