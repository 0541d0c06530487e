"""Random sequences of CRUD operations on the documents of one case.

Every operation takes the collection, a filter for the case's own documents, a number `n` from 0 to
2 that selects among them, and the random generator.
"""

import random

from pymongo import DeleteOne, InsertOne, UpdateOne

from tests.suites.campaign.awaiting import resolve

_INCREMENT = {"$inc": {"n": 1}}
# matched_count is omitted because it cannot be recovered when a bulk write's reply is lost.
_COMPARED_COUNTS = ("inserted_count", "modified_count", "deleted_count")


async def run_random_operations(operations, collection, case):
    """Run up to seven of `operations`, determined by the case number, and return their results."""
    rng = random.Random(case)
    results = []
    for _ in range(rng.randrange(1, 8)):
        operation = rng.choice(operations)
        result = await resolve(operation(collection, {"case": case}, rng.randrange(3), rng))
        results.append(_summarize(result))
    return results


def _summarize(result):
    """Reduce an operation's result to the part that must be the same in every run."""
    if isinstance(result, dict):
        return result["n"]
    if isinstance(result, int | None):
        return result
    return [getattr(result, name, None) for name in _COMPARED_COUNTS]


def _insert_one(collection, own, n, rng):
    return collection.insert_one({**own, "n": n})


def _insert_many(collection, own, n, rng):
    return collection.insert_many([{**own, "n": value} for value in range(n + 1)])


def _update_one(collection, own, n, rng):
    return collection.update_one({**own, "n": n}, _INCREMENT, upsert=True)


def _replace_one(collection, own, n, rng):
    return collection.replace_one({**own, "n": 1}, {**own, "n": n}, upsert=True)


def _delete_one(collection, own, n, rng):
    return collection.delete_one({**own, "n": n})


def _find_one_and_update(collection, own, n, rng):
    return collection.find_one_and_update(own, _INCREMENT, sort=[("n", 1)])


def _find_one_and_delete(collection, own, n, rng):
    return collection.find_one_and_delete({**own, "n": {"$gte": 1}}, sort=[("n", 1)])


def _count_documents(collection, own, n, rng):
    return collection.count_documents(own)


def _bulk_write(collection, own, n, rng):
    """Send a bulk write whose effect depends on each request being evaluated once, in order."""
    requests = []
    for _ in range(rng.randrange(1, 7)):
        query = {**own, "n": rng.randrange(3)}
        value = rng.randrange(3)
        candidates = (
            InsertOne({**own, "n": value}),
            UpdateOne(query, {"$set": {"n": value}}),
            UpdateOne(query, {"$inc": {"n": 1}}),
            UpdateOne(query, {"$max": {"n": value}}, upsert=True),
            DeleteOne(query),
        )
        requests.append(rng.choice(candidates))
    return collection.bulk_write(requests)


async def _find_in_batches(collection, own, n, rng):
    """Read with getMore, which is not retried outside a decorated handler."""
    cursor = collection.find(own, batch_size=2)
    return sum(10 ** document["n"] for document in await resolve(cursor.to_list()))


def _insert_unordered(collection, own, n, rng):
    return collection.insert_many([{**own, "n": value} for value in range(n + 1)], ordered=False)


def _update_many(collection, own, n, rng):
    return collection.update_many(own, _INCREMENT)


def _delete_many(collection, own, n, rng):
    return collection.delete_many({**own, "n": n})


# The client can retry these on its own.
RETRYABLE_OPERATIONS = (
    _insert_one,
    _insert_many,
    _update_one,
    _replace_one,
    _delete_one,
    _find_one_and_update,
    _find_one_and_delete,
    _count_documents,
    _bulk_write,
    _bulk_write,  # drawn twice as often
)
# The additional ones need the transaction of a decorated handler.
ALL_OPERATIONS = (
    *RETRYABLE_OPERATIONS,
    _find_in_batches,
    _insert_unordered,
    _update_many,
    _delete_many,
)
