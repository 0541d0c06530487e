"""Ordinary programs that catch errors and go on. A seed chooses their data and their style.

Each of `CORRECT` is right on plain PyMongo, also where `Run.risk` loses a reply. Each of `RETRIED`
returns a write that plain PyMongo applies twice if a loop repeats it.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from pymongo import DeleteMany, InsertOne, UpdateMany, UpdateOne

from tests.suites.equivalence.program_run import Run

ROUNDS = 4


async def loader(run: Run) -> None:
    """Store overlapping batches of a live stream, and ignore the duplicates."""
    new_id, size = run.id_style(), run.random.randint(3, 6)
    is_ordered = run.random.random() < 0.25
    payload = run.random.choice([dict, lambda: {"type": run.random.choice(["click", "view"])}])
    events: list[dict[str, Any]] = []
    for _ in range(ROUNDS):
        overlap = min(len(events), run.random.randrange(size))
        events += [{**new_id(), **payload(), "at": run.now()} for _ in range(size - overlap)]
        await run.risk(partial(run.rows.insert_many, events[-size:], ordered=is_ordered))


async def reload(run: Run) -> None:
    """Replace the rows of an import, and start again until that succeeds."""
    rows, size = run.rows, run.random.randint(1, 6)
    clear = run.random.choice(
        [partial(rows.delete_many, {}), partial(rows.delete_many, {"day": 1}), rows.drop]
    )

    def load() -> Any:
        return rows.insert_many({"day": 1, "sku": sku, "at": run.now()} for sku in range(size))

    while True:
        await run.step(clear)
        if await run.risk(load):
            return


async def corrected_load(run: Run) -> None:
    """Load under an index that is too strict, drop the collection and load under the right one."""
    is_ordered, size = run.random.random() < 0.7, run.random.randint(3, 6)
    for fields in (["shop"], ["shop", "sku"]):
        await run.step(run.rows.drop)
        await run.step(partial(run.rows.create_index, fields, unique=True))
        documents = [{"shop": sku % 2, "sku": sku} for sku in range(size)]
        await run.risk(partial(run.rows.insert_many, documents, ordered=is_ordered))


async def newer_wins(run: Run) -> None:
    """Upsert readings unless a newer one is stored, which shows as a duplicate key."""
    await run.step(partial(run.rows.create_index, "sku", unique=True))
    await run.step(partial(run.rows.insert_one, {"sku": 2, "at": run.now(ahead=3_600)}))
    counter = run.random.choice([{}, {"$inc": {"versions": 1}}])
    is_ordered = run.random.random() < 0.5
    for _ in range(ROUNDS):
        at = run.now()
        update = {"$set": {"at": at, "in_stock": True}, **counter}
        requests = [UpdateOne({"sku": k, "at": {"$lt": at}}, update, upsert=True) for k in range(3)]
        await run.risk(partial(run.rows.bulk_write, requests, ordered=is_ordered))


async def poller(run: Run) -> None:
    """Store the latest entries of a feed, newest first, under a unique index."""
    await run.step(partial(run.rows.create_index, "url", unique=True))
    is_ordered, newest = run.random.random() < 0.7, 3
    for _ in range(ROUNDS + 2):
        entries = [{"url": f"/posts/{newest - age}", "at": run.now()} for age in range(3)]
        await run.risk(partial(run.rows.insert_many, entries, ordered=is_ordered))
        # The client cannot tell an unchanged feed after a lost reply from a retry.
        newest += run.has_lost_reply or run.random.random() < 0.4


async def inbox(run: Run) -> None:
    """Count each event after inserting its id, which stops a batch that is delivered again."""
    new_id = run.id_style(may_be_absent=False)
    ids = [new_id() for _ in range(2 * ROUNDS + 1)]
    count = UpdateOne({"_id": "total"}, {"$inc": {"events": 1}}, upsert=True)
    for first in range(0, 2 * ROUNDS, 2):
        batch = ids[first : first + 3][::-1]  # the last of them was in the batch before
        for _ in range(run.random.randint(1, 2)):
            pairs = [(InsertOne({**each, "at": run.now()}), count) for each in batch]
            send = partial(run.rows.bulk_write, [request for pair in pairs for request in pair])
            await run.risk(send)
            if run.has_lost_reply:
                break


async def chat(run: Run) -> None:
    """Serve each message of a room in a request of its own."""
    await run.step(partial(run.rows.insert_many, [{"room": n % 2, "user": n} for n in range(4)]))
    has_time = run.random.random() < 0.5
    for number in range(ROUNDS):
        latest = {"last": f"message {number}"} | ({"at": run.now()} if has_time else {})
        post = partial(run.rows.update_many, {"room": 1}, {"$inc": {"unread": 1}, "$set": latest})
        await run.as_request(partial(run.risk, post))


async def migration(run: Run) -> None:
    """Convert a field, repair each value that stops the conversion, and run it again."""
    bad = run.random.randint(1, 4)
    documents = [{"_id": n, "price": "n/a" if n == bad else str(n)} for n in range(5)]
    await run.step(partial(run.rows.insert_many, documents))
    cents = {"$multiply": [{"$toDouble": "$price"}, 100]}
    query, update = run.random.choice(
        [
            ({}, [{"$set": {"price": {"$toInt": "$price"}}}]),
            ({}, [{"$addFields": {"cents": cents}}]),
            ({"price": {"$type": "string"}}, [{"$set": {"price": cents}}]),
            ({"schema": {"$ne": 2}}, [{"$set": {"price": cents, "schema": 2}}]),
        ]
    )
    while not await run.risk(partial(run.rows.update_many, query, update)):
        await run.step(partial(run.rows.update_one, {"price": "n/a"}, {"$set": {"price": "0"}}))


async def job_queue(run: Run) -> None:
    """Lease jobs in bulk, and sweep those whose lease has expired back into the queue."""
    await run.step(partial(run.rows.insert_many, [{"_id": n, "state": "ready"} for n in range(6)]))
    query, release = run.random.choice(
        [({}, {"$unset": {"until": 1}}), ({"state": "leased"}, {}), ({}, {})]
    )
    for _ in range(ROUNDS):
        lease = {"$set": {"state": "leased", "until": run.now()}, "$inc": {"leases": 1}}
        await run.risk(partial(run.rows.bulk_write, [UpdateOne({"state": "ready"}, lease)] * 2))
        expired = {**query, "until": {"$lt": run.now()}}
        update = {"$set": {"state": "ready"}, "$inc": {"sweeps": 1}, **release}
        await run.risk(partial(run.rows.update_many, expired, update))


async def catalogue(run: Run) -> None:
    """Copy products by a nested key, and repeat the bulk write until it succeeds."""
    is_full_copy = run.random.random() < 0.3

    def copy() -> Any:
        if is_full_copy:
            inserts = [InsertOne({"meta": {"id": n, "name": f"product {n}"}}) for n in range(3)]
            return run.rows.bulk_write([DeleteMany({}), *inserts])
        updates = [{"$set": {"meta.name": f"product {n}", "at": run.now()}} for n in range(3)]
        return run.rows.bulk_write(
            [UpdateOne({"meta.id": n}, update, upsert=True) for n, update in enumerate(updates)]
        )

    while not await run.risk(copy):
        pass


async def resent_documents(run: Run) -> None:
    """Insert the same dicts until no reply is lost. They keep the ids that the driver gave them."""
    documents = [{"sku": sku, "at": run.now()} for sku in range(run.random.randint(1, 5))]
    while not await run.risk(partial(run.rows.insert_many, documents, ordered=False)):
        if not run.has_lost_reply:
            return


async def fee(run: Run) -> Callable[[], Any]:
    """Charge each account that can pay."""
    await run.step(partial(run.rows.insert_many, [{"_id": n, "cents": 500} for n in range(3)]))
    query = run.random.choice([{}, {"cents": {"$gte": 100}}])
    charge = run.random.choice(
        [
            lambda: {"$inc": {"cents": -100}, "$set": {"at": run.now()}},
            lambda: {"$push": {"fees": {"cents": 100, "at": run.now()}}},
            lambda: [{"$set": {"cents": {"$subtract": ["$cents", 100]}}}],
        ]
    )
    if run.random.random() < 0.3:
        return lambda: run.rows.bulk_write([UpdateMany(query, charge())])
    return lambda: run.rows.update_many(query, charge())


async def payments(run: Run) -> Callable[[], Any]:
    """Credit a batch of payments."""
    amounts = [(run.random.randrange(3), run.random.randint(1, 900)) for _ in range(4)]
    is_ordered = run.random.random() < 0.5

    def credit(account: int, cents: int) -> UpdateOne:
        update = {"$inc": {"cents": cents}, "$set": {"at": run.now()}}
        return UpdateOne({"_id": account}, update, upsert=True)

    return lambda: run.rows.bulk_write([credit(*each) for each in amounts], ordered=is_ordered)


async def order_lines(run: Run) -> Callable[[], Any]:
    """Insert documents that each attempt builds anew."""
    size = run.random.randint(1, 5)
    return lambda: run.rows.insert_many({"sku": sku, "at": run.now()} for sku in range(size))


CORRECT = [
    loader,
    reload,
    corrected_load,
    newer_wins,
    poller,
    inbox,
    chat,
    migration,
    job_queue,
    catalogue,
    resent_documents,
]
RETRIED = [fee, payments, order_lines]
