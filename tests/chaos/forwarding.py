"""The workload of `tests.chaos.outbox_worker`: from a topic through MongoDB to a topic."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

from tests.chaos.harness import Damage
from tests.chaos.numbering import Numbering
from tests.support.broker import Broker
from tests.support.topic_reader import open_reader, read_to_end

_OUTPUT_PARTITIONS = 3

Effect = dict[str, Any]


@dataclass(frozen=True)
class OutputDamage(Damage):
    """The damage in a topic. A phantom is a message whose transaction did not commit."""

    phantom: int = 0

    def __str__(self) -> str:
        return f"{super().__str__()}, {self.phantom} phantom"


class Forwarding(Numbering):
    """A `Workload` whose final effect is a message that a `read_committed` consumer has seen."""

    worker = "tests.chaos.outbox_worker"

    @contextmanager
    def watching_output(self, kafka: Broker) -> Iterator[None]:
        """Create the output topic, and follow it for `progress`."""
        self._broker = kafka
        self._topic = f"{self.name}.out"
        self._reached = Counter[int]()
        kafka.create_topic(self._topic, _OUTPUT_PARTITIONS)
        with closing(open_reader(kafka, self._topic)) as self._reader:
            yield

    def progress(self) -> Counter[int]:
        for message in self._reader.consume(10_000, 0):
            if message.error() is None:
                effect = json.loads(message.value())
                self._reached |= {effect["partition"]: effect["offset"] + 1}
        # The control's messages can be ahead of their commits.
        return self._reached & super().progress()

    def verify(self, produced: Counter[int], isolation: str = "read_committed") -> OutputDamage:
        messages = read_to_end(self._broker, self._topic, isolation)
        committed = {effect["_id"] for effect in self._database.effects.find()}
        return compare(produced, committed, [json.loads(each.value()) for each in messages])


def compare(produced: Counter[int], committed: set[str], seen: list[Effect]) -> OutputDamage:
    """Check that each input has one output, in order, whose ID was committed in MongoDB."""
    expected = {
        (partition, offset) for partition, count in produced.items() for offset in range(count)
    }
    genuine = [effect for effect in seen if effect["_id"] in committed]
    highest = Counter[int]()
    out_of_order = 0
    for effect in seen:
        out_of_order += effect["offset"] < highest[effect["partition"]]
        highest |= {effect["partition"]: effect["offset"]}
    return OutputDamage(
        missing=len(expected - _positions(genuine)),
        doubled=len(seen) - len(_positions(seen)),
        out_of_order=out_of_order,
        phantom=len(seen) - len(genuine),
    )


def _positions(effects: list[Effect]) -> set[tuple[int, int]]:
    return {(effect["partition"], effect["offset"]) for effect in effects}
