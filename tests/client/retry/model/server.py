"""Runs many cases in lockstep, so that one command evaluates a statement of each.

A case is a generator. It yields what it needs of the server, and receives the answer.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Generator, Mapping
from typing import NamedTuple

from pymongo.database import Database

from saferetry._client.driver.bulk import WriteOperation
from tests.client.retry.model.programs import KEYS_PER_PROGRAM

COLLECTIONS = ("expected", "actual")

_COUNTS_PER_COMMAND = 100
_STATEMENTS = {"insert": "documents", "update": "updates", "delete": "deletes"}


class Evaluate(NamedTuple):
    """A request to apply a statement. The answer is an `Evaluation`."""

    collection: str
    write: WriteOperation


class Evaluation(NamedTuple):
    """What a statement has done, and all documents of its case afterwards."""

    is_rejected: bool
    has_upserted: bool
    documents: list[dict]


class Count(NamedTuple):
    """A request to count in the collection "actual". The answer is the server's reply."""

    query: dict


def run_cases(database: Database, cases: Mapping[int, Generator], documents: list[dict]) -> dict:
    """Return what each case returns, by its number.

    Args:
        database: Its `COLLECTIONS` are replaced.
        cases: By the number of their program.
        documents: What both collections hold at first.
    """
    for name in COLLECTIONS:
        database[name].drop()
        database[name].create_index("k")
        database[name].insert_many(documents)
    results = {}
    answers = dict.fromkeys(cases)
    while answers:
        requests = {}
        for number, answer in answers.items():
            try:
                requests[number] = cases[number].send(answer)
            except StopIteration as stop:
                results[number] = stop.value
        counts = {number: each for number, each in requests.items() if isinstance(each, Count)}
        writes = {number: each for number, each in requests.items() if number not in counts}
        answers = _count(database, counts) | _evaluate(database, writes)
    return results


def _count(database: Database, requests: Mapping[int, Count]) -> dict[int, dict]:
    stages = [
        {"$unionWith": {"coll": "actual", "pipeline": [{"$match": query}, {"$set": {"case": n}}]}}
        for n, (query,) in requests.items()
    ]
    matches = Counter(
        match["case"]
        for first in range(0, len(stages), _COUNTS_PER_COMMAND)
        for match in database.nothing.aggregate(stages[first : first + _COUNTS_PER_COMMAND])
    )
    return {number: {"n": matches[number]} for number in requests}


def _evaluate(database: Database, requests: Mapping[int, Evaluate]) -> dict[int, Evaluation]:
    commands = defaultdict(list)
    for number, request in requests.items():
        commands[request.collection, request.write.kind].append(number)
    rejected, upserted = set(), set()
    for (collection, kind), numbers in commands.items():
        statements = [requests[number].write.statement for number in numbers]
        command = {kind: collection, _STATEMENTS[kind]: statements, "ordered": False}
        reply = database.command(command, writeConcern={"w": 1})
        rejected.update(numbers[each["index"]] for each in reply.get("writeErrors", ()))
        upserted.update(numbers[each["index"]] for each in reply.get("upserted", ()))

    documents = defaultdict(list)
    for collection in COLLECTIONS:
        keys = [
            number * KEYS_PER_PROGRAM + offset
            for number, request in requests.items()
            if request.collection == collection
            for offset in range(KEYS_PER_PROGRAM)
        ]
        query = {"$or": [{"_id": {"$in": keys}}, {"k": {"$in": keys}}]}
        for document in database[collection].find(query, batch_size=len(keys)):
            documents[key_of(document) // KEYS_PER_PROGRAM].append(document)
    return {
        number: Evaluation(number in rejected, number in upserted, documents[number])
        for number in requests
    }


def key_of(document: dict) -> int:
    """Return which of its program's keys a document has."""
    return document.get("k", document["_id"])
