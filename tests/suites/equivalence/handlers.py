"""Generated topic handlers, and the comparison of their runs with and without `buffer_writes`.

A message is a list of steps, which one handler interprets. All that the handler learns on the way
is stored and published, so that a wrong result or a missing error shows in the data.

BUFFER_SEEDS=200 tries more seeds than the suite does, and BUFFER_SEEDS=57:58 repeats one.
"""

from __future__ import annotations

import asyncio
import json
import os
import random
from decimal import Decimal

from bson import Decimal128, ObjectId
from bson.codec_options import CodecOptions, TypeRegistry
from pymongo.errors import WriteError

from saferetry import App
from saferetry.testing import feed_async
from tests.support import Fault, random_name
from tests.support.driving import done

ROUNDS = 4  # each starts a new consumer, which has not yet given up buffering
MESSAGES = 6  # in a round
WRITES = ("insert", "linked", "by_id", "increment", "upsert", "replace", "delete", "filtered")
OTHERS = ("find", "cursor", "update_many", "publish", "result", "late_result", "gather", "session")
HAZARDS = ("duplicate", "invalid", "unencodable", "raise", "nest", "inner")
DECIMALS = CodecOptions(type_registry=TypeRegistry(fallback_encoder=Decimal128))
IGNORING_CASE = {"locale": "en", "strength": 2}


def seeds(default):
    """Return the seeds that BUFFER_SEEDS selects."""
    return range(*map(int, os.environ.get("BUFFER_SEEDS", str(default)).split(":")))


def draw_steps(rng, kinds, tag, depth=0):
    steps = []
    for number in range(rng.randint(1, 5)):
        kind = rng.choice(WRITES if depth > 1 or rng.random() < 0.65 else kinds)
        if depth and kind in ("inner", "session"):
            kind = "find"
        step = {
            "kind": kind,
            "tag": f"{tag}.{number}",
            "collection": rng.choice("ab"),
            "k": rng.choice([1, 2, 201]),  # on both shards
            "name": rng.choice("xyX"),
            "flag": rng.random() < 0.6,
        }
        if kind in ("nest", "inner", "session"):
            step["steps"] = draw_steps(rng, kinds, step["tag"], depth + 1)
        steps.append(step)
    return steps


def draw_rounds(seed):
    """Return the messages of each round. The first only writes, and so is certain to be merged."""
    rng = random.Random(seed)
    mixes = [WRITES, OTHERS]
    while len(mixes) < ROUNDS:
        mixes.append(rng.sample(OTHERS, 2) + rng.sample(HAZARDS, 2))
    return [
        [draw_steps(rng, kinds, f"{number}.{message}") for message in range(MESSAGES)]
        for number, kinds in enumerate(mixes)
    ]


class Interpreter:
    """An app with its own collections, whose handler runs the steps in a message."""

    def __init__(self, service, prefix, *, buffer_writes, shard):
        self.service = service
        self.prefix = prefix
        self.app = App(random_name("app"), service.client)
        plain = service.plain_db
        shard(f"{prefix}_a")
        plain.create_collection(f"{prefix}_b", validator={"n": {"$not": {"$lt": 0}}})
        plain.create_collection(f"{prefix}_seen")
        for name in "ab":
            plain[f"{prefix}_{name}"].create_index(
                ["k", "once"], unique=True, partialFilterExpression={"once": {"$exists": True}}
            )

        async def handle(message):
            seen = []
            await self.run(json.loads(message.value()), seen)
            await done(self.collection("seen").insert_one({"_id": message.offset(), "seen": seen}))

        async def on_failure(failure):
            document = {"_id": failure.key, "error": type(failure.exception).__name__}
            await done(self.collection("seen").insert_one(document))

        async def nested(tag, steps, fails):
            seen = []
            await self.run(steps, seen)
            if fails:
                raise LookupError
            return seen

        function = service.api.function
        self.nested = self.app.once(key="tag")(function(nested))
        self.app.topic(
            "steps",
            max_batch_size=MESSAGES,
            buffer_writes=buffer_writes,
            on_failure=function(on_failure),
            max_consecutive_failures=None,
        )(function(handle))

    def collection(self, name):
        return self.service.db[f"{self.prefix}_{name}"]

    async def run(self, steps, seen, session=None):
        unread = []
        for step in steps:
            if step["kind"] in WRITES:
                await self.write(step, step["kind"], session)
            elif step["kind"] == "late_result":
                unread.append(await self.write(step, "upsert", session))
            elif step["kind"] in OTHERS:
                seen.append(await self.observe(step, session))
            else:
                seen.append(await self.risk(step, session))
        seen += [[result.matched_count, result.upserted_id] for result in unread]

    async def write(self, step, kind, session):
        collection = self.collection(step["collection"])
        query = {"k": step["k"], "name": step["name"]}
        trail = [step["tag"]]  # modified after the call
        options = {"session": session}
        if kind == "insert":
            price = Decimal(step["k"]) / 4
            document = {**query, "trail": trail, "price": price}
            call = collection.with_options(DECIMALS).insert_one(document, **options)
        elif kind == "linked":
            parent = await done(collection.insert_one({**query, "trail": trail}, **options))
            link = {"k": step["k"], "trail": trail, "parent": parent.inserted_id}
            call = self.collection("b").insert_one(link, **options)
        elif kind == "by_id":  # without the shard key
            await done(collection.insert_one({"_id": step["tag"], **query, "trail": []}, **options))
            update = [{"$set": {"trail": trail}}]
            call = collection.update_one({"_id": step["tag"]}, update, **options)
        elif kind == "replace":
            call = collection.replace_one(query, {**query, "trail": trail}, step["flag"], **options)
        elif kind == "delete":
            call = collection.delete_one(query, IGNORING_CASE if step["flag"] else None, **options)
        elif kind == "filtered":
            query["trail"] = {"$exists": True}
            update = {"$set": {"trail.$[old]": step["tag"]}}
            options["array_filters"] = [{"old": {"$lt": "1"}}]
            call = collection.update_one(query, update, collation=IGNORING_CASE, **options)
        else:
            update = {"$inc": {"n": 1}, "$push": {"trail": {"$each": trail}}}
            call = collection.update_one(query, update, upsert=kind == "upsert", **options)
        result = await done(call)
        trail.append("too late")
        query.clear()
        return result

    async def observe(self, step, session):
        collection = self.collection(step["collection"])
        query = {"k": step["k"]}
        match step["kind"]:
            case "find":
                return await done(collection.count_documents(query, session=session))
            case "cursor":
                cursor = collection.find(query, batch_size=2, session=session)
                await self.write(step, "insert", session)
                return sorted(each["trail"] for each in await done(cursor.to_list()))
            case "update_many":
                call = collection.update_many(query, {"$mul": {"n": 2}}, session=session)
                return (await done(call)).modified_count
            case "publish":
                return self.app.publish("events", step["tag"], key=step["name"])
            case "result" if step["flag"]:
                result = await self.write(step, "upsert", session)
                return [result.matched_count, result.modified_count, result.upserted_id]
            case "result" if step["name"] == "y":
                return (await self.write(step, "filtered", session)).modified_count
            case "result":
                step = {**step, "flag": step["k"] == 1}
                return (await self.write(step, "delete", session)).deleted_count
            case "gather" if self.service.api.is_async and session is None:
                count = collection.count_documents(query)
                return (await asyncio.gather(self.write(step, "insert", None), count))[1]
            case "session":
                return await self.run_in_session(step, in_transaction=False)
        return None

    async def risk(self, step, session):
        """Do what may fail. Some of the errors are caught, and others fail the message."""
        collection = self.collection(step["collection"])
        document = {"k": step["k"], "trail": [step["tag"]]}
        try:
            match step["kind"]:
                case "duplicate":
                    await done(collection.insert_one({**document, "once": 1}, session=session))
                case "invalid":
                    change = {"$inc": {"n": -1}}
                    query = {"k": step["k"], "name": step["name"]}
                    await done(self.collection("b").update_one(query, change, session=session))
                case "unencodable":
                    await done(collection.insert_one({**document, "n": 2**70}, session=session))
                case "raise":
                    raise LookupError
                case "nest" if session is None:
                    return await done(self.nested(step["tag"], step["steps"], step["flag"]))
                case "inner":
                    return await self.run_in_session(step, in_transaction=True)
        except (LookupError, OverflowError, WriteError) as exc:
            if step["name"] == "X":
                raise
            self.app.publish("errors", step["tag"])
            return type(exc).__name__
        return "accepted"

    async def run_in_session(self, step, *, in_transaction):
        seen = []
        session = self.service.client.start_session()
        try:
            if in_transaction:
                await done(session.start_transaction())
            await self.run(step["steps"], seen, session)
            if in_transaction and step["flag"]:
                await done(session.commit_transaction())
        finally:
            await done(session.end_session())
        return seen

    def stored(self):
        """Return the data and the outbox. A generated `_id` is replaced by what it identifies."""
        plain = self.service.plain_db
        data = {name: list(plain[f"{self.prefix}_{name}"].find()) for name in ("a", "b", "seen")}
        owners = {each["_id"]: each.get("trail") for name in "ab" for each in data[name]}

        def comparable(value):
            if isinstance(value, ObjectId):
                return f"the _id of {owners.get(value)}"
            if isinstance(value, dict):
                return {name: comparable(value[name]) for name in sorted(value)}
            return list(map(comparable, value)) if isinstance(value, list) else value

        stored = {name: sorted(map(repr, comparable(data[name]))) for name in data}
        outbox = plain.saferetry_outbox.find({"app": self.app.name}, sort=[("ts", 1)])
        stored["outbox"] = [(each["topic"], each["key"], each["value"]) for each in outbox]
        stored["records"] = plain.saferetry_records.count_documents({"app": self.app.name})
        return stored


def lose_replies(service, seed):
    """Lose the replies to some of the writes and commits, and always to the second."""
    rng = random.Random(seed)
    chosen = {1} | {number + extra for number in rng.sample(range(120), 4) for extra in (0, 1)}
    numbers = iter(range(1_000_000))

    def script(name, frame):
        is_write = name in ("insert", "update", "delete", "commitTransaction")
        if is_write and b"autocommit" in frame and next(numbers) in chosen:
            return Fault("close")
        return None

    service.proxy.follow(script)


async def compare_runs(service, seed, shard=lambda _name: None):
    """Check that buffering, with lost replies, stores what a run without either does."""
    for name in ("saferetry_outbox", "saferetry_progress", "saferetry_records"):
        service.plain_db.create_collection(name)
    plain = Interpreter(service, "plain", buffer_writes=False, shard=shard)
    buffered = Interpreter(service, "buffered", buffer_writes=True, shard=shard)
    rounds = [[json.dumps(steps) for steps in messages] for messages in draw_rounds(seed)]

    for messages in rounds:
        await feed_async(plain.app, "steps", *messages)
    lose_replies(service, seed)
    service.log.clear()
    for messages in rounds:
        await feed_async(buffered.app, "steps", *messages)

    expected = plain.stored()
    assert len(expected["seen"]) == ROUNDS * MESSAGES
    assert buffered.stored() == expected
    assert service.proxy.hits
    inserts = [each for each in service.log.commands("insert") if each["insert"] == "buffered_seen"]
    assert any(len(each["documents"]) > 1 for each in inserts)
