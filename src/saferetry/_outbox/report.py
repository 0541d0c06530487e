"""What waits in an app's outbox, as MongoDB alone shows it. No relay or worker needs to run."""

from __future__ import annotations

from dataclasses import dataclass, replace
from functools import partial
from typing import TypedDict

from bson import ObjectId

from saferetry._base import clock
from saferetry._base.steps import Steps
from saferetry._driver.types import Document
from saferetry._outbox.store import (
    IS_CALL,
    IS_HELD,
    IS_MESSAGE,
    IS_PARKED,
    IS_UNSENT,
    IS_WAITING_CALL,
    OutboxStore,
)

_HEAD_FIELDS = ("ts", "error", "reason")
_TIME_ONLY = {"_id": False, "ts": True}  # the indexes have it


class Backlog(TypedDict):
    """Three disjoint counts, and the age in seconds of the oldest item that is not parked."""

    messages: int
    calls: int
    parked: int
    oldest: float | None


@dataclass(frozen=True, slots=True)
class Queue:
    """The waiting messages of one topic, or the waiting calls of one function.

    Attributes:
        name: the topic or the function.
        count: how many wait.
        oldest: the age of the first, in seconds.
        head_id: its `_id` in the outbox.
        error: the name of its latest error, if it has had one.
        reason: what is known about a call's error beyond its name. It may contain users' data.
        held: how many of the messages Kafka has committed, but does not show to readers yet. The
            first that is not among them has `head_id` and `error`, if there is one.
    """

    name: str
    count: int
    oldest: float
    head_id: ObjectId
    error: str | None
    reason: str | None
    held: int = 0


@dataclass(frozen=True, slots=True)
class ParkedCalls:
    """The parked calls of one function that have failed with the same error.

    Attributes:
        function: the function's name.
        count: how many there are.
        error: the error's name; None if each attempt crashed its process or never ended.
        reason: what is known about the error for one of them. It may contain users' data.
    """

    function: str
    count: int
    error: str | None
    reason: str | None


@dataclass(frozen=True, slots=True)
class OutboxReport:
    """An app's backlog in total, by topic and by function. Each list is sorted by name."""

    backlog: Backlog
    topics: list[Queue]
    functions: list[Queue]
    parked: list[ParkedCalls]

    @property
    def blocked_topics(self) -> list[Queue]:
        """The topics whose first message Kafka has refused, with Kafka's `error`."""
        return [topic for topic in self.topics if topic.error is not None]


def measure(store: OutboxStore) -> Steps[Backlog]:
    """Return an app's backlog. Messages and waiting calls are counted in the indexes."""
    collection = store.collection
    of_app = {"app": store.app}
    topics = yield from store.topics()
    is_waiting_call = of_app | IS_CALL | IS_WAITING_CALL
    find_head = partial(collection.find_one, projection=_TIME_ONLY, sort=store.order)
    heads = [(yield from store.read_calls(partial(find_head, is_waiting_call)))]
    for topic in topics:
        heads.append((yield partial(find_head, of_app | {"topic": topic})))  # noqa: PERF401 - a comprehension cannot yield
    count = collection.count_documents
    return Backlog(
        messages=(yield partial(count, of_app | IS_MESSAGE)),
        calls=(yield from store.read_calls(partial(count, is_waiting_call))),
        parked=(yield from store.read_calls(partial(count, of_app | IS_PARKED))),
        oldest=max((_age_of(head) for head in heads if head is not None), default=None),
    )


def report_on(store: OutboxStore) -> Steps[OutboxReport]:
    """Describe an app's outbox. This only reads, and of what waits, only each queue's first."""
    return OutboxReport(
        backlog=(yield from measure(store)),
        topics=(yield from _topics(store)),
        functions=(yield from _functions(store)),
        parked=(yield from _parked(store)),
    )


def _topics(store: OutboxStore) -> Steps[list[Queue]]:
    queues = []
    by_topic = {"_id": "$topic"}
    held = {each["_id"]: each["count"] for each in (yield from _groups(store, IS_HELD, by_topic))}
    for group in (yield from _groups(store, IS_MESSAGE, by_topic)):
        of_topic = {"topic": group["_id"]}
        found = yield from _queue(store, group, of_topic)
        if found and (count := held.get(group["_id"])):
            unsent = yield from _queue(store, group, of_topic | IS_UNSENT)
            found = [replace([*unsent, *found][0], oldest=found[0].oldest, held=count)]
        queues += found
    return queues


def _functions(store: OutboxStore) -> Steps[list[Queue]]:
    queues = []
    by_function = {"_id": "$call", "ts": {"$min": "$ts"}}
    for group in (yield from _groups(store, IS_CALL | IS_WAITING_CALL, by_function)):
        is_head = {"topic": None, "ts": {"$gte": group["ts"]}, "call": group["_id"], "parked": None}
        queues += yield from _queue(store, group, is_head)
    return queues


def _parked(store: OutboxStore) -> Steps[list[ParkedCalls]]:
    by_error = {"_id": {"call": "$call", "error": "$error"}, "reason": {"$max": "$reason"}}
    return [
        ParkedCalls(
            group["_id"]["call"], group["count"], group["_id"].get("error"), group["reason"]
        )
        for group in (yield from _groups(store, IS_PARKED, by_error))
    ]


def _groups(store: OutboxStore, query: Document, group: Document) -> Steps[list[Document]]:
    """Group the app's matching items, and count each group."""
    pipeline: list[Document] = [
        {"$match": {"app": store.app, **query}},
        {"$group": {**group, "count": {"$sum": 1}}},
        {"$sort": {"_id": 1}},
    ]
    aggregate = partial(store.collection.aggregate, pipeline)
    cursor = (yield from store.read_calls(aggregate)) if "call" in query else (yield aggregate)
    groups: list[Document] = yield cursor.to_list
    return groups


def _queue(store: OutboxStore, group: Document, query: Document) -> Steps[list[Queue]]:
    """Return a group with its first item, or nothing if it has been delivered meanwhile."""
    head = yield partial(
        store.collection.find_one, {"app": store.app, **query}, _HEAD_FIELDS, sort=store.order
    )
    if head is None:
        return []
    error, reason = head.get("error"), head.get("reason")
    return [Queue(group["_id"], group["count"], _age_of(head), head["_id"], error, reason)]


def _age_of(item: Document) -> float:
    """Return the seconds since a message or call was stored."""
    return max(0.0, clock.since_epoch() - float(item["ts"].time))
