"""The workload of `tests.suites.chaos.outbox_worker`: from a topic through MongoDB to a topic."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Container, Iterable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from typing import Any

from pymongo.database import Database

from tests.suites.chaos.harness import Damage
from tests.suites.chaos.numbering import Numbering
from tests.support.broker import Broker
from tests.support.topic_reader import open_reader, read_to_end

_OUTPUT_PARTITIONS = 3
_OUTPUT_REPLICAS = 2  # so that a partition can lose both while the controllers have a majority

Effect = dict[str, Any]


@dataclass(frozen=True)
class OutputDamage(Damage):
    """The damage in a topic. A phantom is a message whose transaction did not commit.

    `repeated` counts the copies that the manual allows. They are no damage.
    """

    phantom: int = 0
    repeated: int = field(default=0, compare=False)

    def __bool__(self) -> bool:
        return self != OutputDamage()

    def __str__(self) -> str:
        return f"{super().__str__()}, {self.phantom} phantom, {self.repeated} repeated as allowed"


class Forwarding(Numbering):
    """A `Workload` whose final effect is a message that a `read_committed` consumer has seen."""

    worker = "tests.suites.chaos.outbox_worker"

    @property
    def database(self) -> Database[Any]:
        """The app's database, as the majority has it."""
        return self._database

    @contextmanager
    def watching_output(self, kafka: Broker) -> Iterator[None]:
        """Create the output topic, and follow it for `progress`.

        A fault adds the partition and offset of an input to `may_repeat` if it allows a copy.
        """
        self._broker = kafka
        self._topic = f"{self.name}.out"
        self._reached = Counter[int]()
        self._outputs = Counter[int]()
        self.may_repeat: set[tuple[int, int]] = set()
        config = {"min.insync.replicas": "1"}
        kafka.create_topic(self._topic, _OUTPUT_PARTITIONS, config, _OUTPUT_REPLICAS)
        with closing(open_reader(kafka, self._topic)) as self._reader:
            yield

    def progress(self) -> Counter[int]:
        for message in self._reader.consume(10_000, 0):
            if message.error() is None:
                self._outputs[message.partition()] += 1
                effect = json.loads(message.value())
                self._reached |= {effect["partition"]: effect["offset"] + 1}
        # The control's messages can be ahead of their commits.
        return self._reached & super().progress()

    def busiest_output(self) -> int:
        """Return the output partition with the most messages. The few keys leave one empty."""
        [(partition, _)] = self._outputs.copy().most_common(1)
        return partition

    def verify(self, produced: Counter[int], isolation: str = "read_committed") -> OutputDamage:
        messages = read_to_end(self._broker, self._topic, isolation)
        committed = {effect["_id"] for effect in self._database.effects.find()}
        seen = [json.loads(each.value()) | dict(each.headers() or ()) for each in messages]
        return compare(produced, committed, seen, self.may_repeat)


def compare(
    produced: Counter[int],
    committed: set[str],
    seen: list[Effect],
    may_repeat: Container[tuple[int, int]] = (),
) -> OutputDamage:
    """Check that each input has one output, in order, whose ID was committed in MongoDB.

    An allowed copy has the same headers. Both the first and the last copies must be in order.
    """
    expected = {
        (partition, offset) for partition, count in produced.items() for offset in range(count)
    }
    firsts = _without_copies(seen, may_repeat)
    lasts = _without_copies(reversed(seen), may_repeat)[::-1]
    genuine = [effect for effect in firsts if effect["_id"] in committed]
    return OutputDamage(
        missing=len(expected - set(map(_position, genuine))),
        doubled=len(firsts) - len(set(map(_position, firsts))),
        out_of_order=max(_count_late(firsts), _count_late(lasts)),
        phantom=len(firsts) - len(genuine),
        repeated=len(seen) - len(firsts),
    )


def _without_copies(effects: Iterable[Effect], may_repeat: Container[tuple[int, int]]):
    unique: dict[object, Effect] = {}
    for number, effect in enumerate(effects):
        unique.setdefault(repr(effect) if _position(effect) in may_repeat else number, effect)
    return list(unique.values())


def _count_late(effects: list[Effect]) -> int:
    highest = Counter[int]()
    late = 0
    for effect in effects:
        late += effect["offset"] < highest[effect["partition"]]
        highest |= {effect["partition"]: effect["offset"]}
    return late


def _position(effect: Effect) -> tuple[int, int]:
    return effect["partition"], effect["offset"]
