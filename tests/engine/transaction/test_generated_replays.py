"""Random handlers whose transaction is aborted midway, while another client changes their data.

Whether it is replayed or rerun, a handler must see and store what it does without a transaction,
on a copy of the data in which the other client's writes came first. The manual states the one
exception: a replay does not check again an insert that was rejected as a duplicate.

REPLAY_SEEDS sets the number of programs, for a longer run.
"""

import os
import random
from collections import Counter
from contextvars import Context
from dataclasses import dataclass

import pytest
from pymongo import DeleteOne, ReturnDocument, UpdateMany, UpdateOne, WriteConcern
from pymongo.errors import DuplicateKeyError, OperationFailure

from saferetry._base.error_codes import Code
from saferetry._engine.transaction.replay.observation import Observation
from tests.support.driving import done
from tests.support.service import sync_only
from tests.support.sessions import open_transactions

pytestmark = [pytest.mark.usefixtures("driven_clock"), pytest.mark.extended]

SEEDS = range(int(os.environ.get("REPLAY_SEEDS", "60")))
IDS = range(6)
DUPLICATE = "duplicate"
COUNTERS = ("matched_count", "modified_count", "deleted_count", "upserted_id", "bulk_api_result")


def increment(n):
    return {"$inc": {"n": n}}


async def aggregate(c, _id, n):
    total = {"$group": {"_id": None, "n": {"$sum": "$n"}}}
    return await done(
        (await done(c.aggregate([{"$match": {"_id": {"$lte": _id}}}, total]))).to_list()
    )


# Each takes a collection, an `_id`, and a number that depends on all that the handler has seen.
READS = {
    "find_one": lambda c, _id, n: c.find_one({"_id": _id}),
    "projection": lambda c, _id, n: c.find_one({"_id": _id}, {"group": 1}),
    "batches": lambda c, _id, n: c.find({"_id": {"$gte": _id}}, batch_size=2).sort("_id").to_list(),
    "largest": lambda c, _id, n: c.find_one({}, {"_id": 1}, sort=[("n", -1), ("_id", 1)]),
    "count_documents": lambda c, _id, n: c.count_documents({"n": {"$gte": _id}}),
    "distinct": lambda c, _id, n: c.distinct("n", {"group": _id % 2}),
    "aggregate": aggregate,
}
WRITES = {
    "insert_one": lambda c, _id, n: c.insert_one({"_id": _id, "group": 0, "n": n}),
    "$inc": lambda c, _id, n: c.update_one({"_id": _id}, increment(n + 1)),
    "$set": lambda c, _id, n: c.update_one({"_id": _id}, {"$set": {"n": n}}),
    "guarded": lambda c, _id, n: c.update_one({"_id": _id, "n": {"$gte": 3}}, increment(-3)),
    "upsert": lambda c, _id, n: c.update_one({"_id": _id}, increment(n), upsert=True),
    "update_many": lambda c, _id, n: c.update_many({"group": _id % 2}, {"$max": {"n": n}}),
    "replace_one": lambda c, _id, n: c.replace_one({"_id": _id}, {"group": 1, "n": n}),
    "delete_one": lambda c, _id, n: c.delete_one({"_id": _id}),
    "delete_many": lambda c, _id, n: c.delete_many({"n": n}),
    "find_one_and_update": lambda c, _id, n: c.find_one_and_update(
        {"_id": {"$gte": _id}},
        increment(1),
        sort=[("_id", 1)],
        return_document=ReturnDocument.AFTER,
    ),
    "bulk_write": lambda c, _id, n: c.bulk_write(
        [
            UpdateOne({"_id": _id}, increment(1)),
            DeleteOne({"_id": n}),
            UpdateMany({"n": n}, increment(1)),
        ]
    ),
}
OPERATIONS = READS | WRITES
# The other client's, as requests for a bulk write.
INTERFERENCES = {
    "$inc": lambda _id: UpdateOne({"_id": _id}, increment(2)),
    "regroup": lambda _id: UpdateOne({"_id": _id}, {"$bit": {"group": {"xor": 1}}}),
    "upsert": lambda _id: UpdateOne({"_id": _id}, {"$set": {"n": 3}}, upsert=True),
    "delete": lambda _id: DeleteOne({"_id": _id}),
}


@dataclass
class Program:
    """A handler's steps, and the other client's writes, which come before step `abort_at`."""

    documents: list[dict]
    steps: list[tuple[str, int]]
    abort_at: int
    is_killed: bool  # otherwise it meets a write conflict
    interferences: list[tuple[str, int]]


def draw_program(seed):
    rng = random.Random(seed)

    def draw(names, most):
        return [(rng.choice(names), rng.choice(IDS)) for _ in range(rng.randint(1, most))]

    steps = draw([*OPERATIONS, "insert_one"], 9)
    return Program(
        documents=[{"_id": i, "group": i % 2, "n": rng.choice(IDS)} for i in rng.sample(IDS, 4)],
        steps=steps,
        abort_at=rng.randint(1, len(steps)),
        is_killed=rng.random() < 0.5,
        interferences=draw(list(INTERFERENCES), 2),
    )


async def run_steps(collection, steps, seen, rejected=()):
    """Append what each step returns to `seen`. The steps at the indexes `rejected` are not sent."""
    for name, _id in steps:
        n = sum(repr(seen).encode()) % len(IDS)
        try:
            if len(seen) in rejected:
                result = DUPLICATE
            else:
                result = await done(OPERATIONS[name](collection, _id, n))
        except DuplicateKeyError:
            result = DUPLICATE
        if hasattr(result, "acknowledged"):
            result = [getattr(result, counter, None) for counter in COUNTERS]
        seen.append(result)
    return seen


class Trial:
    """Runs programs in a handler, and directly."""

    def __init__(self, service):
        self.service = service
        self.db = service.plain_db.with_options(write_concern=WriteConcern(w=1))  # it is faster
        self.db.gate.insert_one({"_id": 0})
        self.handle = service.once(key="seed")(self._handler())

    def _handler(self):
        async def handle(seed):
            program, seen = self.program, []
            db = self.service.db
            await run_steps(db.handled, program.steps[: program.abort_at], seen)
            if self.service.runs == 1:
                Context().run(self._interfere)
            await done(db.gate.update_one({}, increment(1)))
            return await run_steps(db.handled, program.steps[program.abort_at :], seen)

        return handle

    def _interfere(self):
        client = self.db.client
        if not self.program.is_killed:
            self.db.gate.update_one({}, increment(1))  # the handler writes it next
        elif sessions := open_transactions(client, self.service.app.name):
            client.admin.command("killAllSessionsByPattern", [{"lsid": each} for each in sessions])
        for name, _id in self.program.interferences:
            request = INTERFERENCES[name](_id)
            # In a transaction, a write to a document that the handler has locked fails at once.
            try:
                with (
                    client.start_session() as session,
                    session.start_transaction(write_concern=self.db.write_concern),
                ):
                    self.db.handled.bulk_write([request], session=session)
            except OperationFailure as exc:
                if exc.code != Code.WRITE_CONFLICT:
                    raise
            else:
                self.db.direct.bulk_write([request])

    async def run(self, seed, program):
        """Return what the handler has seen and stored, and the same for the direct run."""
        self.program = program
        self.service.runs = 0
        for collection in (self.db.handled, self.db.direct):
            collection.delete_many({})
            collection.insert_many(program.documents)
        seen = await done(self.handle(seed))
        unchecked = seen[: program.abort_at] if self.service.runs == 1 else []
        rejected = {index for index, result in enumerate(unchecked) if result == DUPLICATE}
        expected = await run_steps(self.db.direct, program.steps, [], rejected)
        return (seen, contents(self.db.handled)), (expected, contents(self.db.direct))


def contents(collection):
    return collection.find().sort("_id").to_list()


async def test_handler_acts_as_if_the_other_clients_writes_had_come_first(service):
    trial = Trial(service)
    recoveries = Counter()
    for seed in SEEDS:
        program = draw_program(seed)
        handled, direct = await trial.run(seed, program)
        assert handled == direct, f"seed {seed}: {program}"
        recoveries[program.is_killed, "replay" if service.runs == 1 else "rerun"] += 1
    assert len(recoveries) == 4, recoveries


@sync_only
async def test_programs_notice_a_replay_that_compares_nothing(service, monkeypatch):
    monkeypatch.setattr(
        "saferetry._engine.transaction.replay.log.observe_reply", lambda *_: Observation(exact=0)
    )
    trial = Trial(service)
    for seed in SEEDS:
        handled, direct = await trial.run(seed, draw_program(seed))
        if handled != direct:
            return
    pytest.fail("no program depends on the comparison")


@pytest.mark.parametrize(("step", "stored"), [("insert_one", 0), ("upsert", 1)])
async def test_replay_does_not_check_a_caught_duplicate_again_unlike_an_upsert(
    service, step, stored
):
    program = Program(
        documents=[{"_id": 1, "n": 0}],
        steps=[(step, 1), ("$inc", 1)],
        abort_at=1,
        is_killed=True,
        interferences=[("delete", 1)],
    )
    await Trial(service).run(0, program)
    assert len(service.stored(collection="handled")) == stored
