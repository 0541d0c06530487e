"""Each kind of read and write. Where it can, a write leaves other data if it is applied twice.

All cells share one collection. An operation gets `own`, the filter of its cell's documents.
"""

from collections.abc import Callable
from dataclasses import dataclass
from datetime import UTC, datetime
from uuid import UUID

from bson import Binary, Decimal128
from pymongo import InsertOne, ReadPreference, UpdateOne

from tests.support.driving import done

COLLECTION = "accounts"
COMPARABLE = {"_id": False, "cell": False}  # the projection that makes all cells look alike
INCREMENT = {"$inc": {"balance": 1}}


def initial_documents(own):
    """Return a cell's documents. They have a value for each codec option."""
    values = {
        "opened": datetime(2020, 1, 1, tzinfo=UTC),
        "holder": Binary.from_uuid(UUID(int=1)),
        "rate": Decimal128("0.5"),
    }
    return [{**own, "number": number, "balance": 0, **values} for number in range(3)]


async def find_one(accounts, own, session):
    return await done(accounts.find_one({**own, "number": 0}, COMPARABLE, session=session))


async def find(accounts, own, session):
    cursor = accounts.find(own, COMPARABLE, sort=["number"], batch_size=2, session=session)
    return await done(cursor.to_list())


async def aggregate(accounts, own, session):
    pipeline = [{"$match": own}, {"$sort": {"number": 1}}, {"$project": COMPARABLE}]
    cursor = await done(accounts.aggregate(pipeline, session=session))
    return await done(cursor.to_list())


async def count_documents(accounts, own, session):
    return await done(accounts.count_documents(own, session=session))


async def distinct(accounts, own, session):
    return await done(accounts.distinct("opened", own, session=session))


async def insert_one(accounts, own, session):
    await done(accounts.insert_one({**own, "number": 3}, session=session))


async def update_one(accounts, own, session):
    result = await done(accounts.update_one({**own, "number": 0}, INCREMENT, session=session))
    return result.modified_count


async def delete_one(accounts, own, session):
    return (await done(accounts.delete_one(own, session=session))).deleted_count


async def find_one_and_update(accounts, own, session):
    query = {**own, "number": 0}
    found = await done(accounts.find_one_and_update(query, INCREMENT, session=session))
    return found["balance"], found["opened"]


async def insert_many(accounts, own, session):
    documents = [{**own, "number": number} for number in (3, 4)]
    return len((await done(accounts.insert_many(documents, session=session))).inserted_ids)


def mixed_requests(own, namespace=None):
    return [
        InsertOne({**own, "number": 3}, namespace=namespace),
        UpdateOne({**own, "number": 0}, INCREMENT, namespace=namespace),
        UpdateOne({**own, "number": 4}, INCREMENT, upsert=True, namespace=namespace),
    ]


async def bulk_write(accounts, own, session):
    result = await done(accounts.bulk_write(mixed_requests(own), session=session))
    return result.inserted_count, result.modified_count, result.upserted_count


async def client_bulk_write(accounts, own, session):
    requests = mixed_requests(own, accounts.full_name)
    result = await done(accounts.database.client.bulk_write(requests, session=session))
    return result.inserted_count, result.modified_count, result.upserted_count


async def update_many(accounts, own, session):
    return (await done(accounts.update_many(own, INCREMENT, session=session))).modified_count


async def command(accounts, own, session):
    deletes = [{"q": own, "limit": 0}]
    reply = accounts.database.command("delete", COLLECTION, deletes=deletes, session=session)
    return (await done(reply))["n"]


async def with_transaction(accounts, own, session):
    def increment(session):
        return accounts.update_many(own, INCREMENT, session=session)

    session = session or accounts.database.client.start_session()
    result = await done(session.with_transaction(increment, read_preference=ReadPreference.PRIMARY))
    return result.modified_count


@dataclass(frozen=True)
class Operation:
    run: Callable
    is_write: bool = True
    is_retryable_write: bool = False
    suits_handler: bool = True


OPERATIONS = {
    operation.run.__name__: operation
    for operation in (
        Operation(find_one, is_write=False),
        Operation(find, is_write=False),
        Operation(aggregate, is_write=False),
        Operation(count_documents, is_write=False),
        Operation(distinct, is_write=False),
        Operation(insert_one, is_retryable_write=True),
        Operation(update_one, is_retryable_write=True),
        Operation(delete_one, is_retryable_write=True),
        Operation(find_one_and_update, is_retryable_write=True),
        Operation(insert_many, is_retryable_write=True),
        Operation(bulk_write, is_retryable_write=True),
        Operation(client_bulk_write, is_retryable_write=True),
        Operation(update_many),
        Operation(command, suits_handler=False),
        Operation(with_transaction),
    )
}
