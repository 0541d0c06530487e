"""Which failed messages have taken effect after all, stored in the collection `saferetry_redriven`.

    {_id: {app, origin: "topic/partition/offset", digest}, at: <date>}

The transaction that holds a message's writes also sets `at`. The documents never expire, because
a dead-letter topic may keep its letters forever.
"""

from __future__ import annotations

import hashlib

import bson
from confluent_kafka import Message

from saferetry._driver.types import AnyClient, AnyCollection, AnySession, in_session
from saferetry._idempotency.model import AlreadyCompletedError, Committed, CompletionStore, Outcome
from saferetry._identity.call import CallIdentity
from saferetry._kafka.batch import MessageBatch
from saferetry._kafka.execution import BatchExecutor
from saferetry._kafka.headers import headers_of
from saferetry._kafka.messages import origin_of
from saferetry._kafka.offsets import offsets_collection
from saferetry._steps import Steps

COLLECTION = "saferetry_redriven"


def redriven_collection(client: AnyClient, database: str) -> AnyCollection:
    """Return the collection, with the same majority concerns as the offsets."""
    offsets = offsets_collection(client, database)
    return client[database].get_collection(
        COLLECTION,
        read_concern=offsets.read_concern,
        read_preference=offsets.read_preference,
        write_concern=offsets.write_concern,
    )


class RedriveRecord(CompletionStore):
    """Lets a message that the stored offset has passed take effect once.

    Attributes:
        origin: The message's "topic/partition/offset".
        digest: Identifies the message. It covers the content, because a recreated topic reuses
            offsets, but not the timestamp, which can differ between copies of a letter.
    """

    def __init__(self, collection: AnyCollection, app: str, message: Message) -> None:
        self.origin = origin_of(message)
        content = [self.origin, message.key(), message.value(), headers_of(message)]
        self.digest = hashlib.sha256(bson.encode({"message": content})).digest()
        self._collection = collection
        self._id = {"app": app, "origin": self.origin, "digest": self.digest.hex()}

    def execute_once(self, executor: BatchExecutor, batch: MessageBatch) -> Outcome:
        """Run the message's batch. One that has taken effect already counts as committed."""
        try:
            executor.run_steps(self._create())
            executor.run_steps(self.find(batch.identity))
            outcome = executor.execute(batch, self)
            if isinstance(outcome, Committed) and outcome.result is None:
                executor.run_steps(self.save(batch.identity, None, None))
        except AlreadyCompletedError:
            return Committed(None)
        return outcome

    def is_complete(self, session: AnySession | None = None) -> Steps[bool]:
        """Return whether the message has taken effect."""
        document = yield lambda: self._collection.find_one({"_id": self._id}, session=session)
        return document is not None and document["at"] is not None

    def find(self, _identity: CallIdentity, /, session: AnySession | None = None) -> Steps[None]:
        """Raise `AlreadyCompletedError` if the message has taken effect."""
        if (yield from self.is_complete(session)):
            raise AlreadyCompletedError

    def save(
        self, _identity: CallIdentity, _result: object, session: AnySession | None, /
    ) -> Steps[None]:
        """Mark the message as complete, or raise `AlreadyCompletedError` if it is."""
        result = yield lambda: self._collection.update_one(
            {"_id": self._id, "at": None}, {"$currentDate": {"at": True}}, **in_session(session)
        )
        if not result.matched_count:
            raise AlreadyCompletedError

    def _create(self) -> Steps[None]:
        # Ahead of the transaction, which cannot always create the collection.
        yield lambda: self._collection.update_one(
            {"_id": self._id}, {"$setOnInsert": {"at": None}}, upsert=True
        )
