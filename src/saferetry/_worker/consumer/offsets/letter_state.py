"""What has become of a failed message, according to its record and its partition's offsets.

`processing/redrive_record.py` describes the records. These rules need no Kafka client.
"""

from collections.abc import Callable, Sequence
from enum import StrEnum
from functools import partial
from typing import NamedTuple

from saferetry._base import own_collections
from saferetry._base.steps import Steps
from saferetry._client.driver.types import AnyClient, AnyCollection
from saferetry._worker.consumer.offsets.store import Document, offsets_collection, progress_of
from saferetry._worker.kafka.origins import Origin, parse_origin

COLLECTION = own_collections.REDRIVEN.name
# With this index, a query for unresolved messages passes over those that have been dealt with.
UNRESOLVED_INDEX = ("at", "_id")
_PAGE_LENGTH = 2_000  # records


class RedriveState(StrEnum):
    """What has become of a dead letter's message."""

    WAITING = "waiting"
    REDRIVEN = "redriven"
    # The stored offset has not passed it, as after a seek, so the consumer will deliver it.
    AHEAD = "ahead"
    # Nothing proves that its latest delivery has failed.
    UNVERIFIED = "unverified"
    DISCARDED = "discarded"


class WaitingMessage(NamedTuple):
    """A failed message that needs an operator."""

    id: Document  # of its record
    topic: str
    letter: Origin | None  # where its latest letter was sent; releases up to 0.4 did not store that


def redriven_collection(client: AnyClient, database: str) -> AnyCollection:
    """Return the records of failed messages, with the same majority concerns as the offsets."""
    offsets = offsets_collection(client, database)
    return offsets.database.get_collection(
        COLLECTION,
        codec_options=offsets.codec_options,
        read_concern=offsets.read_concern,
        read_preference=offsets.read_preference,
        write_concern=offsets.write_concern,
    )


def state_of(offset: int, document: Document, offsets: Sequence[Document]) -> RedriveState:
    """Return a message's state, given its record and the offsets that were read after it."""
    if document.get("at") is not None:
        return RedriveState.DISCARDED if document.get("discarded") else RedriveState.REDRIVEN
    if all(each["next"] <= offset for each in offsets):
        return RedriveState.AHEAD
    is_proven = document.get("replays") == count_seeks(offset, offsets)
    return RedriveState.WAITING if is_proven else RedriveState.UNVERIFIED


def is_unsent(offset: int, offsets: Sequence[Document]) -> bool:
    """Return whether a message's letter may not have reached Kafka yet."""
    return any(each.get("dead") == offset < each["next"] for each in offsets)


def count_seeks(offset: int, offsets: Sequence[Document]) -> int:
    """Return how many seeks have covered a message."""
    return sum(start <= offset for each in offsets for start in each.get("replays", ()))


def records_of(app: str, topic: str) -> Document:
    """Return the filter for the records of one topic's failed messages."""
    # A range of whole IDs uses the index. In it, "0" is the character after "/".
    first, last = ({"app": app, "origin": f"{topic}{end}"} for end in "/0")
    return {"_id": {"$gte": first, "$lt": last}}


def visit_waiting(
    client: AnyClient, database: str, query: Document, visit: Callable[[WaitingMessage], None]
) -> Steps[None]:
    """Pass each waiting message whose record matches to a function, in any order.

    The records are read in pages, so that a flood of letters cannot exhaust the memory.
    """
    offsets = offsets_collection(client, database)
    records = redriven_collection(client, database)
    cursor = records.find({**query, "at": None}, batch_size=_PAGE_LENGTH)
    while page := (yield partial(cursor.to_list, _PAGE_LENGTH)):
        # For each page anew, because a state needs offsets that were read after the record.
        stored: dict[tuple[str, str], dict[int, list[Document]]] = {}
        for document in page:
            if (origin := parse_origin(document["_id"]["origin"])) is None:
                continue
            owner = (document["_id"]["app"], origin.topic)
            if owner not in stored:
                stored[owner] = yield from _read_offsets(offsets, *owner)
            of_partition = stored[owner].get(origin.partition, ())
            if _awaits_operator(origin.offset, document, of_partition):
                letter = parse_origin(document.get("letter", ""))
                visit(WaitingMessage(document["_id"], origin.topic, letter))


def _awaits_operator(offset: int, document: Document, offsets: Sequence[Document]) -> bool:
    """Return whether a message is waiting, and its letter has been sent."""
    is_waiting = state_of(offset, document, offsets) is RedriveState.WAITING
    return is_waiting and not is_unsent(offset, offsets)


def _read_offsets(offsets: AnyCollection, app: str, topic: str) -> Steps[dict[int, list[Document]]]:
    query = {**progress_of(app, topic), "next": {"$exists": True}}
    by_partition: dict[int, list[Document]] = {}
    for document in (yield lambda: offsets.find(query).to_list()):
        by_partition.setdefault(document["_id"]["partition"], []).append(document)
    return by_partition
