"""The table of disturbances, and the handler that meets them."""

from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from pymongo.errors import DuplicateKeyError

from tests.compatibility.comparison.corpus.observations import describe
from tests.compatibility.comparison.corpus.runners import done

BAD = 9  # the number of the message that always fails
_other_thread = ThreadPoolExecutor(1)  # whose writes stay out of a handler's transaction


class Disturbance(NamedTuple):
    """What happens to a call.

    Attributes:
        modifies: The handler changes its payload.
        conflicts: Another client's write makes the first attempt fail.
        catches: The handler catches a duplicate key, after which its transaction is replayed.
        has_bad_neighbour: The last message always fails.
        deliveries: How often the messages arrive.
    """

    modifies: bool = True
    conflicts: bool = False
    catches: bool = False
    has_bad_neighbour: bool = False
    deliveries: int = 1

    def numbers(self, good_messages):
        return [*range(good_messages), *([BAD] if self.has_bad_neighbour else [])]


DISTURBANCES = {
    "undisturbed": Disturbance(),
    "rerun of a reader": Disturbance(conflicts=True, modifies=False),
    "rerun of a modifier": Disturbance(conflicts=True),
    "replay": Disturbance(catches=True),
    "bad neighbour of a reader": Disturbance(has_bad_neighbour=True, modifies=False),
    "bad neighbour of a modifier": Disturbance(has_bad_neighbour=True),
    "redelivery": Disturbance(deliveries=2),
}


class Ledger:
    """The database of many cases, each of which stores its effects under its own name."""

    def __init__(self, servers):
        self.plain = servers.new_database()
        self.plain.create_collection("effects")
        self.plain.fixtures.insert_many([{"_id": "taken"}])

    def effects(self):
        by_case = defaultdict(list)
        for effect in self.plain.effects.find().sort("number"):
            by_case[effect["case"]].append(f"{effect['number']}: {effect['payload']}")
        return by_case


class Case:
    """One payload under one disturbance: the handler's body, and what it has seen."""

    def __init__(self, rows, payload, disturbance, ledger, database):
        self.rows = rows
        self.name = " / ".join(rows)
        self.payload = payload
        self.disturbance = disturbance
        self.runs = 0
        self._plain = ledger.plain
        self._database = database
        self._received = set()
        self._failures = set()
        self._awaits_conflict = disturbance.conflicts

    async def handle(self, number, payload):
        received = describe(payload)
        self._received.add(received)
        self.runs += 1
        if self.disturbance.modifies:
            self.payload.change(payload)
        if number == BAD:
            raise ValueError("a bad message")
        effect = {"case": self.name, "number": number, "payload": received}
        await done(self._database.effects.insert_one(effect))
        if self._awaits_conflict:
            await self._meet_conflict()
        if self.disturbance.catches:
            try:
                await done(self._database.fixtures.insert_one({"_id": "taken"}))
            except DuplicateKeyError:
                pass

    async def _meet_conflict(self):
        self._awaits_conflict = False
        fixtures, own = self._database.fixtures, {"_id": self.name}
        await done(fixtures.find_one(own))  # takes the snapshot, even if writes are buffered
        _other_thread.submit(self._plain.fixtures.insert_one, own).result()
        await done(fixtures.update_one(own, {"$inc": {"writes": 1}}, upsert=True))

    def on_failure(self, failure):
        self._failures.add(describe(failure.exception))

    def observations(self, effects):
        return {
            "received": sorted(self._received),
            "stored": effects[self.name],
            "failures": sorted(self._failures),
        }
